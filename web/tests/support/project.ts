// Real Dagmar processes in a temporary directory.

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join, resolve } from "node:path";
import { createInterface } from "node:readline";
import { text } from "node:stream/consumers";
import { expect } from "@playwright/test";

const DAGMAR = resolve(
  process.env.DAGMAR_BIN ?? join(import.meta.dirname, "../../../target/debug/dagmar"),
);

/** A server of the web UI. */
export class Server {
  constructor(
    readonly origin: string,
    readonly token: string,
  ) {}

  /** The URL of a route such as `/run/one`, with the token. */
  url(route = "/") {
    return `${this.origin}/#token=${this.token}${route}`;
  }
}

export class Project {
  readonly directory = mkdtempSync(join(tmpdir(), "dagmar-web-"));
  private readonly children: ChildProcess[] = [];
  private readonly inherited = Object.entries(process.env).filter(
    ([name]) => !name.startsWith("DAGMAR_"),
  );
  /** Additional variables of all commands. */
  readonly env: Record<string, string> = {};
  private hasCluster = false;

  path(name: string) {
    return join(this.directory, name);
  }

  write(name: string, content: string | Uint8Array = "") {
    mkdirSync(dirname(this.path(name)), { recursive: true });
    writeFileSync(this.path(name), content);
  }

  read(name: string) {
    return readFileSync(this.path(name), "utf8");
  }

  /** Starts a command in the background. It is stopped at the end of the test. */
  start(...args: string[]) {
    const env = { ...Object.fromEntries(this.inherited), ...this.env };
    const child = spawn(DAGMAR, args, {
      cwd: this.directory,
      env,
      stdio: ["ignore", "pipe", "pipe"],
    });
    this.children.push(child);
    return child;
  }

  /** Runs a command to its end, whatever its exit code. */
  async exec(...args: string[]) {
    const child = this.start(...args);
    const [stdout, stderr, [code]] = await Promise.all([
      text(child.stdout),
      text(child.stderr),
      once(child, "exit"),
    ]);
    return { code, stdout, stderr };
  }

  /** Runs a command that must succeed, and returns its output. */
  async dagmar(...args: string[]) {
    const { code, stdout, stderr } = await this.exec(...args);
    expect(code, `dagmar ${args.join(" ")}\n${stdout}${stderr}`).toBe(0);
    return stdout;
  }

  /** Starts `dagmar ui`. */
  async ui(...args: string[]): Promise<Server> {
    const child = this.start("ui", "--no-browser", ...args);
    for await (const line of createInterface(child.stdout)) {
      const [, origin, token] = /^(.*)\/#token=([\w.-]+)/.exec(line) ?? [];
      if (origin && token) return new Server(origin, token);
    }
    throw new Error(`dagmar ui has exited: ${await text(child.stderr)}`);
  }

  /** Starts a development cluster, which all later commands use. Returns its coordinators. */
  async cluster(nodes = 1): Promise<[Server, ...Server[]]> {
    this.hasCluster = true;
    await this.dagmar("dev", "--nodes", String(nodes), "--detach");
    const exports = await this.dagmar("dev", "env");
    for (const [, name = "", value = ""] of exports.matchAll(/(DAGMAR_\w+)='?([^'\s]+)/g)) {
      this.env[name] = value;
    }
    const token = readFileSync(resolve(this.directory, this.env.DAGMAR_TOKEN_FILE ?? ""), "utf8");
    const { coordinators } = JSON.parse(this.read(".dagmar/dev/cluster.json"));
    return coordinators.map(
      ({ address }: { address: string }) => new Server(`http://${address}`, token.trim()),
    );
  }

  async dispose() {
    // Detached runs, and those that the web UI has retried, are not children of this process.
    if (this.hasCluster) await this.exec("dev", "stop");
    else {
      const { stdout } = await this.exec("ls", "--state", "running", "--quiet");
      for (const run of stdout.split("\n").filter(Boolean)) await this.exec("cancel", run);
    }
    for (const child of this.children) child.kill("SIGKILL");
    // A detached process still writes its run's archive and the index after the run has ended.
    await expect(() => rmSync(this.directory, { recursive: true, force: true })).toPass();
  }
}
