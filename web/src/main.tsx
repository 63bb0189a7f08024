import "./design/tokens.css";
import "./design/base.css";
import { QueryClientProvider } from "@tanstack/preact-query";
import { render } from "preact";
import { queryClient } from "./api/queries";
import { consumeUrlToken, shareTokenBetweenTabs } from "./api/token";
import { App } from "./app/App";
import { applyTheme } from "./lib/theme";

applyTheme();
consumeUrlToken();
shareTokenBetweenTabs(() => queryClient.resetQueries());

render(
  <QueryClientProvider client={queryClient}>
    <App />
  </QueryClientProvider>,
  document.body,
);
