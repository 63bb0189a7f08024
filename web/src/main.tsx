import "./design/tokens.css";
import "./design/base.css";
import { QueryClientProvider } from "@tanstack/preact-query";
import { render } from "preact";
import { queryClient } from "./api/queries";
import { finishSignIn } from "./api/sso";
import { consumeUrlToken, shareTokenBetweenTabs } from "./api/token";
import { App } from "./app/App";
import { applyTheme } from "./lib/theme";

function start(signInFailure?: Error) {
  consumeUrlToken();
  shareTokenBetweenTabs(() => queryClient.resetQueries());
  render(
    <QueryClientProvider client={queryClient}>
      <App signInFailure={signInFailure} />
    </QueryClientProvider>,
    document.body,
  );
}

applyTheme();
finishSignIn().then(() => start(), start);
