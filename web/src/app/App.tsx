import { Compass, Lock } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useEffect, useErrorBoundary, useRef, useState } from "preact/hooks";
import { isForbidden } from "@/api/client";
import { queryClient, useCan, useSession } from "@/api/queries";
import { consumeUrlToken } from "@/api/token";
import { EmptyState, ErrorNotice, Loading } from "@/components/Feedback";
import { Card, Page } from "@/components/Page";
import { Toasts } from "@/components/Toasts";
import { parseRoute, type Route, RouteContext, urls } from "@/lib/router";
import { ClusterView } from "@/views/cluster/ClusterView";
import { CompareView } from "@/views/compare/CompareView";
import { HomeView } from "@/views/home/HomeView";
import { LineageView } from "@/views/lineage/LineageView";
import { PipelineView } from "@/views/pipeline/PipelineView";
import { RunScope } from "@/views/run/RunScope";
import { RunView } from "@/views/run/RunView";
import { RunsView } from "@/views/runs/RunsView";
import { StepView } from "@/views/step/StepView";
import { ConnectionBanner } from "./ConnectionBanner";
import { SignIn } from "./SignIn";
import { TopBar } from "./TopBar";

export function App({ signInFailure }: { signInFailure?: Error }) {
  const route = useLocation();
  const session = useSession();
  const canRead = useCan("RunService/ListRuns");
  const main = useRef<HTMLElement>(null);
  const viewKey = route.segments.join("/");
  const shownKey = useRef(viewKey);
  useEffect(() => {
    if (shownKey.current === viewKey) return;
    shownKey.current = viewKey;
    scrollTo(0, 0);
    // The link that had the focus is gone.
    if (document.activeElement === document.body) main.current?.focus({ preventScroll: true });
  }, [viewKey]);

  let content = <Loading />;
  if (canRead) content = <View route={route} />;
  else if (session.data) content = <NoAccess namespace={session.data.namespace} />;
  else if (isForbidden(session.error)) content = <SignIn failure={signInFailure} />;
  else if (session.error) content = <Failure error={session.error} />;
  return (
    <RouteContext.Provider value={route}>
      <TopBar session={session.data} onSkip={() => main.current?.focus()} />
      <main ref={main} tabIndex={-1} style={{ outline: "none" }}>
        <ConnectionBanner />
        <ErrorBoundary resetKey={viewKey}>{content}</ErrorBoundary>
        <Toasts />
      </main>
    </RouteContext.Provider>
  );
}

function useLocation(): Route {
  const [route, setRoute] = useState(() => parseRoute(location.hash));
  useEffect(() => {
    const update = () => {
      if (consumeUrlToken()) queryClient.resetQueries();
      setRoute(parseRoute(location.hash));
    };
    addEventListener("hashchange", update);
    update();
    return () => removeEventListener("hashchange", update);
  }, []);
  return route;
}

function View({ route }: { route: Route }) {
  const [view, first, second] = route.segments;
  if (!view) return <HomeView />;
  if (view === "runs") return <RunsView />;
  if (view === "cluster") return <ClusterView />;
  if (view === "pipeline" && first) return <PipelineView key={first} name={first} />;
  if (view === "compare" && first) return <CompareView leftId={first} rightId={second} />;
  if (view === "lineage" && first) return <LineageView key={first} sha256={first} />;
  if (view === "run" && first) {
    return (
      <RunScope key={first} runId={first}>
        {second ? <StepView key={second} path={second} /> : <RunView />}
      </RunScope>
    );
  }
  return (
    <Page title="Page not found">
      <Card flush>
        <EmptyState icon={Compass} title="There is no page at this address">
          Go to the <a href={urls.home()}>overview</a>, or to the <a href={urls.runs()}>runs</a>.
        </EmptyState>
      </Card>
    </Page>
  );
}

const NoAccess = ({ namespace }: { namespace?: string }) => (
  <Page title="No access">
    <Card flush>
      <EmptyState icon={Lock} title={`You have no role in a namespace named ${namespace}`}>
        Choose another namespace above, or ask an admin for access.
      </EmptyState>
    </Card>
  </Page>
);

const Failure = ({ error }: { error: Error }) => (
  <Page title="This page cannot be shown">
    <ErrorNotice error={error} />
  </Page>
);

/** Keeps the navigation usable if a view fails to render. */
function ErrorBoundary({ resetKey, children }: { resetKey: string; children: ComponentChildren }) {
  const [error, reset] = useErrorBoundary((cause) => reportError(cause));
  // biome-ignore lint/correctness/useExhaustiveDependencies: only another view clears the error
  useEffect(() => reset(), [resetKey]);
  return error ? <Failure error={error} /> : <>{children}</>;
}
