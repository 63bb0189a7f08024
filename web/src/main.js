// The entry point: routing, navigation and error display.

import { render } from "preact";
import { useEffect, useState } from "preact/hooks";
import {
  UNAVAILABLE, consumeUrlToken, listCoordinators, portableTokenFragment, setToken, shareToken,
} from "ui/api";
import { Cluster } from "ui/cluster";
import { Compare } from "ui/compare";
import { ErrorAlert, html } from "ui/components";
import { routeUrl } from "ui/format";
import { History } from "ui/history";
import { Pipelines } from "ui/pipelines";
import { Run } from "ui/run";
import { Runs } from "ui/runs";

const FORBIDDEN = "E0401";
const COORDINATORS_POLL_INTERVAL_MS = 60000;

// Routes look like `#/run/NAME/STEP` or `#/?status=failed`.
function currentRoute() {
  consumeUrlToken();
  const [path, query] = location.hash.slice(1).split("?");
  const segments = path.split("/").filter(Boolean).map(decodeURIComponent);
  return { segments, filter: Object.fromEntries(new URLSearchParams(query)) };
}

function setFilter(filter) {
  const entries = Object.entries(filter).filter(([, value]) => value);
  const query = new URLSearchParams(entries).toString();
  location.hash = `/${query && `?${query}`}`;
}

// The `/` key focuses the search field of the current view.
function focusSearch(event) {
  if (event.key !== "/" || event.target.matches("input, select")) return;
  document.querySelector("input[type=search]")?.focus();
  event.preventDefault();
}

// The addresses of the other coordinators, fetched while this one is still reachable.
function useCoordinators() {
  const [addresses, setAddresses] = useState([]);
  useEffect(() => {
    const load = () => listCoordinators().then(setAddresses, () => {});
    load();
    const timer = setInterval(load, COORDINATORS_POLL_INTERVAL_MS);
    return () => clearInterval(timer);
  }, []);
  return addresses.filter((address) => address !== location.host);
}

// Links to the current view on other coordinators.
function OtherCoordinators({ addresses }) {
  const urlAt = (address) => {
    // Coordinators serve plain HTTP only on loopback.
    const scheme = /^(127\.|localhost|\[::1\])/.test(address) ? "http" : "https";
    return `${scheme}://${address}/#${portableTokenFragment()}${location.hash.slice(1)}`;
  };
  return html`<p>Open this page on another coordinator:
    ${addresses.map((address) =>
      html` <a key=${address} href=${urlAt(address)}>${address}</a>`)}</p>`;
}

function App() {
  const otherCoordinators = useCoordinators();
  const [{ segments, filter }, setRoute] = useState(currentRoute());
  const [error, setError] = useState(null);
  useEffect(() => {
    const onHashChange = () => setRoute(currentRoute());
    addEventListener("hashchange", onHashChange);
    addEventListener("keydown", focusSearch);
    return () => {
      removeEventListener("hashchange", onHashChange);
      removeEventListener("keydown", focusSearch);
    };
  }, []);
  const [view, name, path] = segments;
  const renderView = {
    run: () => html`<${Run} key=${name} runId=${name} path=${path ?? ""} setError=${setError} />`,
    pipeline: () => html`<${History} pipeline=${name} setError=${setError} />`,
    compare: () => html`<${Compare} leftId=${name} rightId=${path} setError=${setError} />`,
    pipelines: () => html`<${Pipelines} key=${name ?? ""} name=${name} setError=${setError} />`,
    workers: () => html`<${Cluster} setError=${setError} />`,
  }[view] ?? (() => html`<${Runs} ...${{ filter, setFilter, setError }} />`);
  useEffect(() => setError(null), [view, name]);
  useEffect(() => {
    document.title = name ? `${name} · Dagmar` : "Dagmar";
  }, [name]);
  return html`
    <nav><a class="brand" href=${routeUrl()}>Dagmar</a> <a href=${routeUrl()}>Runs</a>
      <a href=${routeUrl("pipelines")}>Pipelines</a>${" "}
      <a href=${routeUrl("workers")}>Workers</a></nav>
    <main>
      ${error && html`<${ErrorAlert} error=${withoutCliHelp(error)} />`}
      ${error?.code === FORBIDDEN && html`<${TokenForm} />`}
      ${error?.code === UNAVAILABLE && otherCoordinators.length > 0 &&
        html`<${OtherCoordinators} addresses=${otherCoordinators} />`}
      ${renderView()}
    </main>`;
}

// The token form replaces the hint about `--token-file`.
function withoutCliHelp({ code, message, details, help = [] }) {
  return { code, message, details, help: help.filter((line) => !line.includes("--token-file")) };
}

function TokenForm() {
  const onSubmit = (event) => {
    event.preventDefault();
    setToken(event.target.elements.token.value.trim());
    location.reload();
  };
  return html`<form class="filters" onSubmit=${onSubmit}>
    <p>Enter a token, or run <code>dagmar ui</code> to open the web UI with your credentials.</p>
    <label>Token <input name="token" type="password" autocomplete="off" required /></label>
    <button>Sign in</button>
  </form>`;
}

render(html`<${App} />`, document.body);
shareToken();
