// A browser for the artifacts of a run or a step, with downloads.

import { useEffect, useState } from "preact/hooks";
import { decodeBase64, fetchArtifact, stream } from "ui/api";
import { ErrorAlert, html } from "ui/components";
import { formatSize, plural } from "ui/format";

const MAX_ROWS = 200;
const OBJECT_URL_LIFETIME_MS = 60000;

async function list(selector, signal) {
  const rows = [];
  await stream("RunService/ListArtifacts", { selector }, ({ artifacts = [] }) => {
    rows.push(...artifacts);
    return rows.length <= MAX_ROWS;
  }, signal);
  return rows;
}

// A link cannot carry the token, so the file is fetched first.
async function save(runId, step, { path, rawPath }) {
  const bytes = rawPath ? decodeBase64(rawPath) : new TextEncoder().encode(path);
  const href = URL.createObjectURL(await fetchArtifact(runId, step, bytes));
  Object.assign(document.createElement("a"), { href, download: path.split("/").pop() }).click();
  setTimeout(() => URL.revokeObjectURL(href), OBJECT_URL_LIFETIME_MS);
}

// Give it a `key`, so that another step starts at its top directory.
export function Artifacts({ runId, step, revision }) {
  const [directories, setDirectories] = useState([]);
  const [rows, setRows] = useState([]);
  const [error, setError] = useState(null);
  const { path, rawPath } = directories.at(-1) ?? {};
  useEffect(() => {
    const controller = new AbortController();
    // A step that has not started has no artifacts, and is not found.
    list({ runId, step, path, rawPath }, controller.signal)
      .then(setRows, () => controller.signal.aborted || setRows([]));
    return () => controller.abort();
  }, [path, revision]);
  if (rows.length === 0 && !path) return null;

  const row = (artifact) => {
    const { path: name, kind, size = 0, fileCount = 0, url, hashOnly, sha256 } = artifact;
    const button = (label, onClick) =>
      html`<button class="small" aria-label=${`${label} ${name}`} onClick=${onClick}>
        ${label}</button>`;
    if (kind === "ARTIFACT_KIND_DIRECTORY") {
      const open = () => setDirectories([...directories, artifact]);
      return html`<div key=${name}><dt>${name}/</dt><dd>${plural(fileCount, "file")},
        ${" "}${formatSize(size)} ${fileCount > 0 && button("Open", open)}</dd></div>`;
    }
    const hash = sha256 ? `, hash ${sha256.slice(0, 12)}` : "";
    const text = sha256 || url ? `${formatSize(size)}${hash}` : "link";
    const download = () => save(runId, step, artifact).then(() => setError(null), setError);
    const action = url ?? (hashOnly ? "not stored" : button("Download", download));
    return html`<div key=${name}><dt>${name}</dt><dd><code>${text}</code> ${action}</dd></div>`;
  };
  return html`
    <h3>Artifacts</h3>
    ${error && html`<${ErrorAlert} error=${error} />`}
    ${path && html`<p><code>${path}/</code> <button class="small"
      onClick=${() => setDirectories(directories.slice(0, -1))}>Back</button></p>`}
    <dl class="values">${rows.slice(0, MAX_ROWS).map(row)}</dl>
    ${rows.length > MAX_ROWS && html`<p class="muted">
      Only the first ${MAX_ROWS} are shown. <code>dagmar catalog ls</code> lists all.</p>`}`;
}
