import { useMutation } from "@tanstack/preact-query";
import { LogIn } from "lucide-preact";
import { useState } from "preact/hooks";
import { useCall } from "@/api/queries";
import { startSignIn } from "@/api/sso";
import { getToken, setToken } from "@/api/token";
import { Button } from "@/components/Button";
import { ErrorNotice, Loading, Notice } from "@/components/Feedback";
import { Field } from "@/components/Form";
import { Card, Page } from "@/components/Page";
import styles from "./SignIn.module.css";

/** `failure` says why the single sign-on that led to this page has failed. */
export function SignIn({ failure }: { failure?: Error }) {
  // `dagmar ui` refuses this call, and so offers only its token.
  const options = useCall("LoginService/GetLoginOptions", {});
  const start = useMutation({ mutationFn: startSignIn });
  if (options.isPending) return <Loading />;
  const provider = options.data?.provider;
  const error = start.error ?? failure;
  return (
    <div class={styles.narrow}>
      <Page title="Sign in">
        <Card>
          <div class="stack">
            {error && <ErrorNotice error={error} />}
            {!error && getToken() && (
              <Notice tone="danger">The token is not valid, or has expired.</Notice>
            )}
            {provider && (
              <>
                <Button
                  variant="primary"
                  icon={LogIn}
                  busy={start.isPending}
                  onClick={() => start.mutate()}
                >
                  Sign in with {provider}
                </Button>
                <p class={styles.divider}>or</p>
              </>
            )}
            <TokenForm isOnlyOption={!provider} />
          </div>
        </Card>
        <p class="muted small">
          Or run <code>dagmar ui</code>, and open the URL that it prints.
        </p>
      </Page>
    </div>
  );
}

function TokenForm({ isOnlyOption }: { isOnlyOption: boolean }) {
  const [text, setText] = useState("");
  const submit = (event: Event) => {
    event.preventDefault();
    setToken(text.trim());
    location.reload();
  };
  return (
    <form class="stack" onSubmit={submit}>
      <Field label="Token">
        {(attributes) => (
          <input
            {...attributes}
            type="password"
            autocomplete="off"
            required
            pattern="\s*[!-~]+\s*"
            value={text}
            onInput={(event) => setText(event.currentTarget.value)}
          />
        )}
      </Field>
      <Button type="submit" variant={isOnlyOption ? "primary" : "default"}>
        {isOnlyOption ? "Sign in" : "Sign in with a token"}
      </Button>
    </form>
  );
}
