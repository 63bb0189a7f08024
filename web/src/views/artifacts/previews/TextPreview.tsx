import { Code } from "@/components/Code";
import { readHead, type StoredFile, useContent } from "../content";
import { formatOf } from "../formats";
import { BinaryFile, Parsed } from "./NoPreview";
import { indentJson, isBinary, limitLines } from "./text";
import { Truncated } from "./Viewport";

const HEAD_BYTES = 128 * 1024;

export function TextPreview(file: StoredFile) {
  const { artifact } = file;
  const isJson = formatOf(artifact) === "json";
  const head = useContent("text preview", file, async (signal) => {
    const { text, isTruncated } = await readHead(file, HEAD_BYTES, signal);
    if (isBinary(text)) return null;
    return limitLines({ text: isJson ? indentJson(text) : text, isTruncated });
  });
  return (
    <Parsed query={head}>
      {(head) =>
        head ? (
          <>
            <Code
              text={head.text}
              path={artifact.path}
              language={isJson ? "json" : undefined}
              lineNumbers
            />
            {head.isTruncated && <Truncated />}
          </>
        ) : (
          <BinaryFile />
        )
      }
    </Parsed>
  );
}
