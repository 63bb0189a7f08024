import { parseDocument } from "./document";
import { serve } from "./worker";

serve(parseDocument);
