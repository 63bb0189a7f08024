import { LoaderCircle } from "lucide-preact";
import { useEffect, useState } from "preact/hooks";
import { call, isForbidden, isUnreachable } from "@/api/client";
import { queryClient, useCall, useSession } from "@/api/queries";
import { portableTokenFragment } from "@/api/token";
import { capitalize } from "@/lib/format";
import { useDebounced } from "@/lib/hooks";
import styles from "./ConnectionBanner.module.css";

/** Most elections end sooner, and are not worth a message. */
const GRACE_MS = 1000;

/** Reports that the views are out of date, and links to the other coordinators. */
export function ConnectionBanner() {
  const message = useDebounced(useConnectionError(), GRACE_MS);
  const isCoordinator = useSession().data?.isCoordinator ?? false;
  const cluster = useCall("ClusterService/ListMembers", {}, { enabled: isCoordinator });
  useSignOutOnRefusal();
  const others = (cluster.data?.members ?? []).flatMap(({ address }) =>
    address && address !== location.host ? address : [],
  );
  return (
    <div role="status" class={styles.anchor}>
      {message && (
        <p class={styles.banner} data-tone="warning">
          <LoaderCircle aria-hidden />
          <strong>Reconnecting.</strong> {capitalize(message)}; this page may be out of date.
          {others.length > 0 && " Open it on another coordinator:"}
          {others.map((address) => (
            <a key={address} href={urlOn(address)}>
              {address}
            </a>
          ))}
        </p>
      )}
    </div>
  );
}

/** Why a query on display is waiting for the server; undefined if none is. */
function useConnectionError(): string | undefined {
  const [message, setMessage] = useState<string>();
  useEffect(() => {
    const cache = queryClient.getQueryCache();
    return cache.subscribe(() => {
      const failures = cache.findAll({ type: "active" }).map((it) => it.state.fetchFailureReason);
      setMessage(failures.find(isUnreachable)?.message);
    });
  }, []);
  return message;
}

/** A refused query may mean that the token has expired, or that the server has a new one. */
function useSignOutOnRefusal() {
  useEffect(() => {
    const SESSION = "WebService/GetSession";
    return queryClient.getQueryCache().subscribe((event) => {
      if (event.type !== "updated" || event.action.type !== "error") return;
      if (!queryClient.getQueryData([SESSION])) return;
      if (event.query.queryKey[0] === SESSION || !isForbidden(event.action.error)) return;
      call(SESSION, {}).catch((error) => {
        if (isForbidden(error)) queryClient.resetQueries();
      });
    });
  }, []);
}

function urlOn(address: string): string {
  // Coordinators serve plain HTTP only on loopback.
  const scheme = /^(127\.|localhost|\[::1\])/.test(address) ? "http" : "https";
  return `${scheme}://${address}/${location.search}#${portableTokenFragment()}${location.hash.slice(1)}`;
}
