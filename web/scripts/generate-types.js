// Converts the OpenAPI document on stdin to src/api/schema.ts, or to the file in its argument.

import { writeFileSync } from "node:fs";
import { text } from "node:stream/consumers";
import openapiTS, { astToString } from "openapi-typescript";

// Without the package, `dagmar.v1.RunSummary` becomes the type `RunSummary`.
const { paths, ...document } = JSON.parse((await text(process.stdin)).replaceAll("dagmar.v1.", ""));

const typeOf = (body) => Object.values(body.content)[0].schema.$ref.split("/").pop();
const methods = Object.entries(paths).filter(([, { post }]) => post);
const table = (name, contentType) => {
  const rows = methods
    .filter(([, { post }]) => contentType in post.responses[200].content)
    .map(([path, { post }]) => {
      const [request, response] = [post.requestBody, post.responses[200]].map(typeOf);
      return `    "${path.slice(1)}": { request: ${request}; response: ${response} };\n`;
    });
  return `export interface ${name} {\n${rows.join("")}}\n`;
};

const options = { rootTypes: true, rootTypesNoSchemaPrefix: true };
const source = [
  "// Generated from the OpenAPI document by `npm run types`. Do not edit.\n",
  table("UnaryMethods", "application/json"),
  table("StreamingMethods", "application/x-ndjson"),
  astToString(await openapiTS({ ...document, paths: {} }, options)),
];
const output = process.argv[2] ?? new URL("../src/api/schema.ts", import.meta.url);
writeFileSync(output, source.join("\n"));
