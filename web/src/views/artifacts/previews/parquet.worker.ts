import { readParquet } from "./parquet";
import { serve } from "./worker";

serve(readParquet);
