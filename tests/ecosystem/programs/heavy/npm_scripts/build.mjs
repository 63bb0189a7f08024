import { readFile, writeFile } from "node:fs/promises";

await writeFile("report.txt", process.env.npm_package_name);
console.log(await readFile("report.txt", "utf8"));
