import { useState } from "preact/hooks";
import { queryClient } from "@/api/queries";
import { getToken, setToken } from "@/api/token";
import { Button } from "@/components/Button";
import { Notice } from "@/components/Feedback";
import { Field } from "@/components/Form";
import { Card, Page } from "@/components/Page";
import styles from "./SignIn.module.css";

export function SignIn() {
  const [text, setText] = useState("");
  const submit = (event: Event) => {
    event.preventDefault();
    setToken(text.trim());
    queryClient.resetQueries();
  };
  return (
    <div class={styles.narrow}>
      <Page title="Sign in">
        <Card>
          <form class="stack" onSubmit={submit}>
            {getToken() && <Notice tone="danger">The token is not valid, or has expired.</Notice>}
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
            <Button type="submit" variant="primary">
              Sign in
            </Button>
          </form>
        </Card>
        <p class="muted small">
          Or run <code>dagmar ui</code>, and open the URL that it prints.
        </p>
      </Page>
    </div>
  );
}
