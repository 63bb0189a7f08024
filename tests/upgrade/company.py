"""Two teams that have used a cluster of 0.1.0."""

import http.client
import ssl
from collections import Counter
from contextlib import closing

from bed.cluster import Bed
from bed.processes import wait_until
from history import copy_project, days_ago, fill_history
from views import Terminal, View, admin_view, namespace_view

BAD_DAY = days_ago(3)


class Company:
    def __init__(self, bed: Bed) -> None:
        self.bed = bed
        self.project = copy_project(bed.root)
        self.default = self.terminal()
        self.sales = self.terminal(DAGMAR_NAMESPACE="sales")
        self.teams = {"default": self.default, "sales": self.sales}
        self._api_tokens: dict[str, str] = {}

        bed.dagmar("namespace", "create", "sales", "--weight=3", "--cpus=6", "--description=Shops")

    def terminal(self, **variables: str) -> Terminal:
        return Terminal(self.bed.program, self.project, self.bed.admin_variables | variables)

    def add_members(self) -> None:
        for name in ["anna", "revoked", "invited"]:
            flags = [f"--name={name}", "--namespace=sales", "--hours=24", "--quiet"]
            token = self.bed.root / f"{name}.token"
            token.touch(mode=0o600)
            token.write_text(self.bed.dagmar("token", "create", "submitter", *flags))
        self.join("anna")
        self.join("revoked")
        self.bed.dagmar("token", "revoke", "revoked")

        for name in ["grafana", "leaked"]:
            token_text = self.bed.dagmar("token", "create", "viewer", f"--for={name}", "--quiet")
            self._api_tokens[name] = token_text.strip()
        token_id = self._api_tokens["leaked"].split(".")[2]
        self.bed.dagmar("token", "revoke", token_id)

    def join(self, name: str) -> None:
        self.bed.dagmar("context", "add", name, self.bed.addresses(), f"--token-file={name}.token")

    def add_runs(self) -> None:
        (self.project / "sql.yaml").write_text("run_log_store: {name: tables}")
        fill_history(self.default, "default", "--config=sql.yaml")
        fill_history(self.sales, "sales")

    def add_deployments(self) -> None:
        self.default.dagmar("deploy", "clock.yaml")
        self.default.dagmar("deploy", "training.yaml")

        # No run has this code, so only the version keeps it from garbage collection.
        source = self.project / "source.csv"
        original = source.read_text()
        source.write_text("Bodø,1\n")
        self.default.dagmar("deploy", "report.yaml", "-p", "team=first")
        source.write_text(original)
        self.default.dagmar("deploy", "report.yaml", "-p", "team=second")
        self.default.dagmar("run", "report", "--run-id=webhook", "--idempotency-key=order-17")

    def deploy_partitioned_pipelines(self) -> None:
        marks = f"marks={self.bed.root}/marks"
        self.sales.dagmar("deploy", "revenue.yaml", "-p", marks)
        self.sales.dagmar("deploy", "arrivals.yaml", "-p", marks)
        self.sales.dagmar("deploy", "orders.yaml", "-p", marks, "-p", f"bad_day={BAD_DAY}")

    def build_partitions(self) -> None:
        """Yesterday is left to the schedule."""
        self.deliver_object(days_ago(2))
        days = f"{days_ago(4)}..{days_ago(2)}"
        assert self.sales.attempt("backfill", "orders", days, "--wait").returncode == 1

        self.wait_for_builds([f"arrivals.{days_ago(2)}"])
        self.wait_for_builds([f"revenue.{days_ago(count)}" for count in [1, 2, 4]])

    def deliver_object(self, day: str) -> None:
        (self.bed.root / "inbox" / f"{day}.csv").write_text(day)

    def builds(self) -> Counter[str]:
        """Counts the marks that steps have left outside Dagmar, by PIPELINE.DAY."""
        return Counter(mark.stem for mark in (self.bed.root / "marks").iterdir())

    def wait_for_builds(self, names: list[str]) -> None:
        wait_until(lambda: set(names) <= set(self.builds()), f"builds of {names}")

    def pause(self) -> None:
        """Pauses all pipelines, and lets the runs end."""
        self._for_each_pipeline("pause")
        wait_until(self._is_idle, "all runs to end")

    def resume(self) -> None:
        self._for_each_pipeline("resume")

    def view(self) -> View:
        view = admin_view(self.default)
        view["default"] = namespace_view(self.default)
        view["sales"] = namespace_view(self.sales, f"--partitions={days_ago(30)}..{days_ago(1)}")
        return view

    def assert_access(self) -> None:
        assert "good" in self.bed.dagmar("ls", "--on=anna", "--all", "--quiet").split()
        assert self.bed.attempt("ls", "--on=anna", "--namespace=default").returncode != 0
        assert self.bed.attempt("ls", "--on=revoked").returncode != 0
        for coordinator in self.bed.coordinators:
            assert self._api_status(coordinator.address, "grafana") == 200
            assert self._api_status(coordinator.address, "leaked") == 403

    def _api_status(self, address: str, client: str) -> int:
        context = ssl.create_default_context(cafile=self.bed.root / "authority/authority.pem")
        context.check_hostname = False
        headers = {
            "authorization": f"Bearer {self._api_tokens[client]}",
            "content-type": "application/json",
        }
        with closing(http.client.HTTPSConnection(address, context=context)) as connection:
            connection.request("POST", "/dagmar.v1.RunService/ListRuns", "{}", headers)
            return connection.getresponse().status

    def _for_each_pipeline(self, verb: str) -> None:
        for terminal in self.teams.values():
            for pipeline in terminal.json("pipeline", "ls"):
                terminal.dagmar("pipeline", verb, pipeline["name"])

    def _is_idle(self) -> bool:
        command = ["ls", "--quiet", "--state=running", "--state=queued"]
        return not any(terminal.dagmar(*command) for terminal in self.teams.values())
