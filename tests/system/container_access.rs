//! Registry credentials and extra mounts, which an operator grants to some namespaces.

use std::fs::File;
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::process::{Child, Command, Stdio};

use serde_json::{Value as Json, json};

use crate::containers::Engine;
use crate::namespace_isolation::Teams;
use crate::support::isolation::set_mode;
use crate::support::project::{TestProject, wait_until};
use crate::tools::require_program;

const REGISTRY_SETTINGS: &str = "
version: 0.1
storage: {filesystem: {rootdirectory: images}}
http: {addr: '127.0.0.1:0'}
auth: {htpasswd: {realm: test, path: users}}
";
/// The password is `secret`.
const USERS: &str = "ada:$2b$04$38zN2VggvXkDjah0oi6YHuLVXKLf7e8dNAAzTi4qAURzDfm0M7Ut6\n";

/// Pushes an image that the engine then forgets, and prints its other names.
const PUSH: &str = "
echo secret | docker --config . login --username ada --password-stdin ${0%%/*} >&2
tar -C root -c . | docker import --change 'ENV PRIVATE=yes' - $0
docker --config . push $0 >&2
docker inspect --format '{{index .RepoDigests 0}}' $0
docker rmi $0 >&2
";

/// A registry that requires a password, and is stopped on drop.
struct Registry {
    files: TestProject,
    server: Child,
}

impl Registry {
    fn start() -> Registry {
        require_program("docker-registry", "docker-registry");
        let files = TestProject::new();
        files.write("settings.yaml", REGISTRY_SETTINGS);
        files.write("users", USERS);
        let server = Command::new("docker-registry")
            .args(["serve", "settings.yaml"])
            .current_dir(files.path(""))
            .stdout(Stdio::null())
            .stderr(File::create(files.path("log")).expect("it is writable"))
            .spawn()
            .expect("it starts");
        Registry { files, server }
    }

    fn address(&self) -> String {
        wait_until("the registry listens", || {
            let log = self.files.read("log");
            let (_, rest) = log.split_once("listening on ")?;
            Some(rest.split_once('"')?.0.to_owned())
        })
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

fn start_teams(engine: &Engine, flags: &[&str]) -> Teams {
    let socket = format!("unix://{}", engine.project.path("socket").display());
    Teams::start(flags, &[("DOCKER_HOST", &socket)])
}

#[track_caller]
fn assert_refused(teams: &Teams, run: &str, step: Json, reason: &str) {
    teams.submit(run, step);
    assert_eq!(teams.dagmar("wait", run).code, Some(1), "{run}");
    let shown = teams.dagmar("show", &format!("{run}/a")).out;
    assert!(shown.contains(reason), "{shown}");
}

#[test]
fn a_private_image_is_refused_to_other_namespaces_under_every_name() {
    let engine = Engine::start();
    let registry = Registry::start();
    let image = format!("{}/team/app", registry.address());
    let pushed = engine
        .command("sh")
        .args(["-ec", PUSH, &image])
        .output()
        .expect("sh starts");
    assert!(pushed.status.success(), "{pushed:?}");

    let grant = format!("ml:team={}", engine.project.path("config.json").display());
    let mut teams = start_teams(&engine, &["--registry-credentials", &grant]);
    let command = "echo $PRIVATE $DAGMAR_REGISTRY_LOGIN";
    let step = json!({"container": image, "registry_credentials": "team", "command": command});
    teams.submit("ml/pulls", step.clone());
    assert!(teams.finish("ml/pulls").ends_with("yes\n"));
    teams.submit("ml/has-it", step.clone());
    assert_eq!(teams.finish("ml/has-it"), "yes\n");
    assert_refused(&teams, "etl/selects", step, "is not defined");

    // The new worker does not even know the credentials.
    teams.restart_worker();
    let printed = String::from_utf8_lossy(&pushed.stdout);
    let short_id = &printed["sha256:".len()..][..12];
    let tagged = format!("{image}:latest");
    for (index, name) in printed
        .lines()
        .chain([short_id, &image, &tagged])
        .enumerate()
    {
        let step = json!({"container": name, "command": command});
        assert_refused(&teams, &format!("etl/r{index}"), step, "exit 125");
    }
    teams.submit(
        "etl/public",
        json!({"container": "tools:1", "command": "id -un"}),
    );
    assert_eq!(teams.finish("etl/public"), "dagmar-etl\n");
}

#[test]
fn a_namespace_gets_only_its_own_mounts() {
    let engine = Engine::start();
    let shared = TestProject::new();
    shared.write("file", "");
    set_mode(&shared.path(""), 0o777);
    let data = format!("ml:data={}:/data:rw", shared.path("").display());
    let inner = format!("ml:inner={}", shared.path("file").display());
    // Steps can replace neither end of this chain of links, but its middle.
    let protected = TestProject::new();
    symlink(shared.path("latest"), protected.path("current")).expect("it is writable");
    symlink("/usr", shared.path("latest")).expect("it is writable");
    let chain = format!("ml:chain={}", protected.path("current").display());
    let flags = ["--mount", &data, "--mount", &inner, "--mount", &chain];
    let teams = start_teams(&engine, &flags);
    let step =
        |name| json!({"container": "tools:1", "mounts": [name], "command": "id -un >/data/user"});

    teams.submit("ml/r", step("data"));
    teams.finish("ml/r");
    assert_eq!(shared.read("user"), "dagmar-ml\n");
    assert_refused(&teams, "etl/r", step("data"), "is not defined");
    assert_refused(&teams, "ml/inner", step("inner"), "cannot mount `inner`");
    assert_refused(&teams, "ml/chain", step("chain"), "cannot mount `chain`");

    let forged = json!({
        "container": "tools:1",
        "env": {"HOME": "/:/bin/sh\nforged:x:0:0::/"},
        "command": "cat /etc/passwd",
    });
    teams.submit("ml/home", forged);
    assert!(!teams.finish("ml/home").contains("forged"));
}

#[test]
fn ranks_get_the_network_of_the_host_only_with_a_grant() {
    let engine = Engine::start();
    let teams = start_teams(&engine, &["--allow-host-network", "ml"]);
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let port = listener.local_addr().expect("it is bound").port();

    let command = format!("case $(cat /proc/net/tcp) in *:{port:04X}*) echo rank $RANK; esac");
    let step = json!({"container": "tools:1", "nodes": 1, "command": command});
    teams.submit("ml/granted", step.clone());
    assert!(teams.finish("ml/granted").ends_with("rank 0\n"));
    assert_refused(&teams, "etl/refused", step, "--allow-host-network");
}
