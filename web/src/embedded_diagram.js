// The graph of a run, which the server renders with the statuses of its steps.

import { useEffect, useRef, useState } from "preact/hooks";
import { call } from "ui/api";
import { ErrorAlert, html } from "ui/components";
import { routeUrl } from "ui/format";

export function Graph({ runId, revision }) {
  const [error, setError] = useState(null);
  const [overflows, setOverflows] = useState(false);
  const [isFitted, setFitted] = useState(false);
  const box = useRef(null);
  useEffect(() => {
    const controller = new AbortController();
    const request = { runId, linkPrefix: `${routeUrl("run", runId)}/` };
    const show = ({ svg }) => {
      // The server has escaped every name in it.
      box.current.innerHTML = svg;
      setError(null);
      setOverflows(box.current.firstElementChild.width.baseVal.value > box.current.clientWidth);
    };
    const pending = call("DiagramService/GetDiagram", request, controller.signal);
    pending.then(show, (error) => controller.signal.aborted || setError(error));
    return () => controller.abort();
  }, [runId, revision]);
  return html`
    ${error && html`<${ErrorAlert} error=${error} />`}
    ${overflows && html`<button class="small" aria-pressed=${isFitted}
      onClick=${() => setFitted(!isFitted)}>Fit to width</button>`}
    <div class=${isFitted ? "scroll-box fit" : "scroll-box"} ref=${box} tabindex="0"></div>`;
}
