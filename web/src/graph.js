// The graph of a run, drawn by the server with the states of its steps.

import { useEffect, useRef, useState } from "preact/hooks";
import { call } from "page/api";
import { Told, html } from "page/parts";
import { link } from "page/words";

export function Graph({ runId, when }) {
  const [problem, setProblem] = useState(null);
  const [isWide, setWide] = useState(false);
  const [isWhole, setWhole] = useState(false);
  const box = useRef(null);
  useEffect(() => {
    const stop = new AbortController();
    const request = { runId, link: `${link("run", runId)}/` };
    const show = ({ svg }) => {
      // The server has escaped every name in it.
      box.current.innerHTML = svg;
      setProblem(null);
      setWide(box.current.firstElementChild.width.baseVal.value > box.current.clientWidth);
    };
    const drawn = call("PictureService/GetPicture", request, stop.signal);
    drawn.then(show, (error) => stop.signal.aborted || setProblem(error));
    return () => stop.abort();
  }, [runId, when]);
  return html`
    ${problem && html`<${Told} problem=${problem} />`}
    ${isWide && html`<button class="small" aria-pressed=${isWhole}
      onClick=${() => setWhole(!isWhole)}>Show all of it</button>`}
    <div class=${isWhole ? "wide whole" : "wide"} ref=${box} tabindex="0"></div>`;
}
