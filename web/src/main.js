// The frame of the page: its address, its views, and the problems that they meet.

import { render } from "preact";
import { useEffect, useState } from "preact/hooks";
import { AWAY, coordinators, setToken, shareToken, takeToken, tokenForAll } from "page/api";
import { Cluster } from "page/cluster";
import { Compare } from "page/compare";
import { Told, html } from "page/parts";
import { Nights } from "page/nights";
import { Run } from "page/run";
import { Runs } from "page/runs";
import { Schedules } from "page/schedules";
import { link } from "page/words";

const FORBIDDEN = "E0401";
const OTHERS_ASKED_AFTER = 60000;

// The address: `#/run/NAME/STEP`, or `#/?status=failed`.
function place() {
  takeToken();
  const [path, query] = location.hash.slice(1).split("?");
  const parts = path.split("/").filter(Boolean).map(decodeURIComponent);
  return { parts, filter: Object.fromEntries(new URLSearchParams(query)) };
}

function setFilter(filter) {
  const given = Object.entries(filter).filter(([, value]) => value);
  const query = new URLSearchParams(given).toString();
  location.hash = `/${query && `?${query}`}`;
}

// The key / goes to the search of a view.
function search(event) {
  if (event.key !== "/" || event.target.matches("input, select")) return;
  document.querySelector("input[type=search]")?.focus();
  event.preventDefault();
}

// The addresses of all coordinators, learnt while this one answers.
function useCoordinators() {
  const [addresses, setAddresses] = useState([]);
  useEffect(() => {
    const ask = () => coordinators().then(setAddresses, () => {});
    ask();
    const timer = setInterval(ask, OTHERS_ASKED_AFTER);
    return () => clearInterval(timer);
  }, []);
  return addresses.filter((address) => address !== location.host);
}

// The same view of the page at other coordinators.
function Others({ addresses }) {
  const to = (address) => {
    // Only on their own machine do coordinators serve without a certificate.
    const scheme = /^(127\.|localhost|\[::1\])/.test(address) ? "http" : "https";
    return `${scheme}://${address}/#${tokenForAll()}${location.hash.slice(1)}`;
  };
  return html`<p>Other coordinators have the same page:
    ${addresses.map((address) => html` <a key=${address} href=${to(address)}>${address}</a>`)}</p>`;
}

function Page() {
  const others = useCoordinators();
  const [{ parts, filter }, setPlace] = useState(place());
  const [problem, tell] = useState(null);
  useEffect(() => {
    const changed = () => setPlace(place());
    addEventListener("hashchange", changed);
    addEventListener("keydown", search);
    return () => {
      removeEventListener("hashchange", changed);
      removeEventListener("keydown", search);
    };
  }, []);
  const [view, name, path] = parts;
  const shown = {
    run: () => html`<${Run} key=${name} runId=${name} path=${path ?? ""} tell=${tell} />`,
    pipeline: () => html`<${Nights} pipeline=${name} tell=${tell} />`,
    compare: () => html`<${Compare} one=${name} other=${path} tell=${tell} />`,
    schedules: () => html`<${Schedules} tell=${tell} />`,
    workers: () => html`<${Cluster} tell=${tell} />`,
  }[view] ?? (() => html`<${Runs} ...${{ filter, setFilter, tell }} />`);
  useEffect(() => tell(null), [view, name]);
  useEffect(() => {
    document.title = name ? `${name} · Dagmar` : "Dagmar";
  }, [name]);
  return html`
    <nav><a class="brand" href=${link()}>Dagmar</a> <a href=${link()}>Runs</a>
      <a href=${link("schedules")}>Schedules</a> <a href=${link("workers")}>Workers</a></nav>
    <main>
      ${problem && html`<${Told} problem=${forBrowser(problem)} />`}
      ${problem?.code === FORBIDDEN && html`<${Token} />`}
      ${problem?.code === AWAY && others.length > 0 && html`<${Others} addresses=${others} />`}
      ${shown()}
    </main>`;
}

// The form for the token takes the place of the advice for terminals.
function forBrowser({ code, message, details, help = [] }) {
  return { code, message, details, help: help.filter((line) => !line.includes("--token-file")) };
}

function Token() {
  const take = (event) => {
    event.preventDefault();
    setToken(event.target.elements.token.value.trim());
    location.reload();
  };
  return html`<form class="filters" onSubmit=${take}>
    <p>On a terminal, <code>dagmar ui</code> opens this page with your rights.</p>
    <label>Token <input name="token" type="password" autocomplete="off" required /></label>
    <button>Use it</button>
  </form>`;
}

render(html`<${Page} />`, document.body);
shareToken();
