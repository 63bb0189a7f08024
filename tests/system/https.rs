//! Clusters at `https://` URLs: behind nginx, and with a public certificate of their own. The
//! configuration and the first commands are those of the documentation.

use std::process::Command;

use dagmar_api::client::connection::Address;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

use crate::support::cluster::{Cluster, wait_for_coordinator};
use crate::support::dev_cluster::DevCluster;
use crate::support::docs::{Terminal, block};
use crate::support::project::{RunningCommand, TestProject, wait_until};
use crate::tools::servers::Server;
use crate::tools::{require_program, require_root};

const COORDINATORS: [&str; 3] = ["coordinator-1", "coordinator-2", "coordinator-3"];

const REPORT: &str =
    "steps: {write: {command: 'echo total 12345 | tee total.txt', catalog: {put: [total.txt]}}}";

/// Stands in for a public CA: a root, and an intermediate that signs the certificates.
struct PublicAuthority {
    root: String,
    intermediate: String,
    issuer: Issuer<'static, KeyPair>,
}

impl PublicAuthority {
    fn new(name: &str) -> PublicAuthority {
        let authority = |name: String| {
            let mut parameters = CertificateParams::default();
            parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            parameters.distinguished_name.push(DnType::CommonName, name);
            (parameters, KeyPair::generate().expect("a key"))
        };

        let (parameters, key) = authority(format!("{name} root"));
        let root = parameters.self_signed(&key).expect("it can sign").pem();
        let root_issuer = Issuer::new(parameters, key);
        let (parameters, key) = authority(format!("{name} intermediate"));
        let intermediate = parameters
            .signed_by(&key, &root_issuer)
            .expect("it can sign")
            .pem();
        PublicAuthority {
            root,
            intermediate,
            issuer: Issuer::new(parameters, key),
        }
    }

    /// Writes `fullchain.pem` and `privkey.pem` for localhost.
    fn issue(&self, project: &TestProject) {
        let key = KeyPair::generate().expect("a key");
        let parameters = CertificateParams::new(["localhost".to_owned()]).expect("a valid name");
        let certificate = parameters
            .signed_by(&key, &self.issuer)
            .expect("it can sign");
        project.write("fullchain.pem", &(certificate.pem() + &self.intermediate));
        project.write("privkey.pem", &key.serialize_pem());
    }
}

/// A user whose shell trusts `authority`, and has the cluster's URL in `$url`.
struct User {
    terminal: Terminal,
    url: String,
}

impl User {
    fn new(authority: &PublicAuthority, address: &str) -> User {
        let port = Address::parse(address).expect("an address").port;
        let user = User {
            terminal: Terminal::new(),
            url: format!("https://localhost:{port}"),
        };
        user.terminal.save("report.yaml", REPORT);
        user.terminal
            .save(".trust/ca-certificates.crt", &authority.root);
        user.run(&format!(
            "export url={} no_proxy=localhost XDG_CONFIG_HOME=$HOME/.config
             export SSL_CERT_FILE=$PWD/.trust/ca-certificates.crt
             export CURL_CA_BUNDLE=$SSL_CERT_FILE",
            user.url
        ));
        user
    }

    #[track_caller]
    fn run(&self, script: &str) -> String {
        let output = self.terminal.run(script);
        assert_eq!(output.code, Some(0), "{script}\n{}", output.out);
        output.out
    }

    #[track_caller]
    fn assert_prints(&self, script: &str, expected: &str) {
        let output = self.run(script);
        assert!(output.contains(expected), "{script}\n{output}");
    }

    #[track_caller]
    fn assert_fails(&self, script: &str, message: &str) {
        let output = self.terminal.run(script);
        assert!(
            output.code != Some(0) && output.out.contains(message),
            "{script}\n{output:?}"
        );
    }

    fn documented(&self, name: &str) -> String {
        block(name).replace("https://dagmar.example.com", &self.url)
    }

    /// Gets `anna.token` from an admin on the coordinator's machine.
    fn get_token(&self, address: &str, local_token: &std::path::Path) {
        let admin = format!(
            "DAGMAR_ADDR={address} DAGMAR_TOKEN_FILE={}",
            local_token.display()
        );
        self.run(&format!("{admin} {}", block("https-token")));
    }
}

/// Three coordinators behind nginx, and a user with the context `prod`.
struct ProxiedCluster {
    user: User,
    _nginx: Server,
    cluster: DevCluster,
}

impl ProxiedCluster {
    fn start() -> ProxiedCluster {
        require_program("nginx", "nginx");
        require_program("curl", "curl");
        let cluster = DevCluster::with(REPORT);
        let authority = PublicAuthority::new("public");
        authority.issue(&cluster.project);
        let nginx = Server::start(|port| nginx(&cluster, port));
        let user = User::new(&authority, &nginx.address);
        let local_token = cluster.project.path("d/coordinator-1/token");
        user.get_token(&cluster.coordinator(COORDINATORS[0]).0, &local_token);
        user.terminal
            .run_transcript("https-context", &user.documented("https-context"));
        ProxiedCluster {
            user,
            _nginx: nginx,
            cluster,
        }
    }
}

/// nginx with the documented configuration, and this test's addresses and files.
fn nginx(cluster: &DevCluster, port: &str) -> Command {
    let path = |name: &str| cluster.project.path(name).display().to_string();
    let mut site = block("https-nginx")
        .replace("listen 443", &format!("listen 127.0.0.1:{port}"))
        .replace("/etc/letsencrypt/live/dagmar.example.com/", &path(""))
        .replace(
            "/etc/nginx/dagmar-authority.pem",
            &path("d/coordinator-1/authority.pem"),
        );
    for (host, name) in (5..).zip(COORDINATORS) {
        site = site.replace(&format!("10.0.0.{host}:7420"), &cluster.coordinator(name).0);
    }

    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|module| format!("{module}_temp_path nginx-temporary;\n"))
        .concat();
    let main = "daemon off; pid nginx.pid; error_log nginx.log; events {}";
    cluster.project.write(
        "nginx.conf",
        &format!("{main} http {{ access_log off; {temporary}{site} }}"),
    );
    let mut command = Command::new("nginx");
    command.args(["-p", &path(""), "-c", &path("nginx.conf")]);
    command
}

/// Larger than nginx's default limit, and than a batch of uploads.
const UPLOAD: &str = "
parameters: {data: {type: file}}
steps: {copy: {command: 'cp $data copy.bin', catalog: {put: [copy.bin]}}}
";

const PYTHON: &str = r#"
import os
import dagmar as dg

@dg.task
def double(number: int) -> int:
    return 2 * number

@dg.pipeline
def doubled(number: int) -> int:
    return double(number)

if __name__ == "__main__":
    print("result", doubled.run(number=21, on=os.environ["url"]).result)
"#;

#[test]
fn the_cli_the_sdks_and_the_web_ui_work_through_nginx() {
    let ProxiedCluster {
        user,
        cluster,
        _nginx,
    } = &ProxiedCluster::start();
    user.assert_prints("dagmar logs @latest --on prod", "total 12345");
    user.assert_prints("dagmar ls --on $url", "report");
    user.assert_prints("dagmar context ls", &user.url);
    user.assert_prints("stat -c %a ~/.config/dagmar/contexts/prod.token", "600");

    user.terminal.save("upload.yaml", UPLOAD);
    user.run(
        "head -c 17000000 /dev/urandom > ~/data.bin
         dagmar run upload.yaml -p data=$HOME/data.bin --run-id upload --on prod
         dagmar catalog cat upload copy.bin --on prod | cmp - ~/data.bin",
    );

    // What browsers and other HTTP clients do.
    let curl = "curl --fail --silent --show-error -H \"authorization: Bearer $(cat anna.token)\"";
    let json = "-H 'content-type: application/json' -d {}";
    let list_runs = "dagmar.v1.RunService/ListRuns";
    user.assert_prints(&format!("{curl} $url/"), "<title>");
    user.assert_prints(
        &format!("{curl} --http1.1 {json} $url/{list_runs}"),
        "\"upload\"",
    );
    user.assert_prints(
        &format!("{curl} -r 0-9 $url/artifacts/upload/copy.bin | wc -c"),
        "10",
    );
    user.run("dagmar ui --no-browser --on prod > ~/ui 2> /dev/null &");
    let link = wait_until("the web UI has an address", || {
        Some(user.terminal.run("cat ~/ui").out).filter(|link| link.contains("/#token="))
    });
    let (origin, token) = link.trim().split_once("#token=").expect("checked above");
    let header = format!("-H 'authorization: Bearer {token}'");
    user.assert_prints(
        &format!("curl -s {header} {json} {origin}{list_runs}"),
        "\"upload\"",
    );

    // nginx connects over loopback, but its clients are not local.
    let local_token = cluster.project.read("d/coordinator-1/token");
    let header = format!("-H 'authorization: Bearer {}'", local_token.trim());
    user.assert_prints(
        &format!("curl -s {header} {json} $url/{list_runs}"),
        "FORBIDDEN",
    );
    user.assert_fails(
        &format!("DAGMAR_TOKEN={} dagmar ls --on $url", local_token.trim()),
        "DAGMAR_TOKEN does not contain an API token",
    );
    user.assert_fails(
        "DAGMAR_TOKEN=$(sed s/submitter/admin/ anna.token) dagmar context add forged $url",
        "not a valid API token",
    );
    user.run("dagmar context rm prod");
    user.assert_fails("dagmar ls --on $url", "no API token found");

    user.run(&user.documented("https-variables"));
    user.terminal.save("doubled.py", PYTHON);
    user.assert_prints("python doubled.py", "result 42");
    user.assert_prints(env!("CARGO_BIN_EXE_test-squares"), " in all: 30");
    user.assert_fails("dagmar token create admin", "anna needs the role admin");
    let revoked = cluster.dagmar(
        &["token", "revoke", "anna"],
        &cluster.coordinator(COORDINATORS[0]).0,
    );
    assert_eq!(revoked.code, Some(0), "{revoked:?}");
    user.assert_fails("dagmar ls", "you were removed from this cluster");
}

/// Prints the name of each coordinator once a file of that name exists.
const GATED: &str = "
steps:
  print:
    command: |
      echo started
      for name in coordinator-1 coordinator-2 coordinator-3; do
        until [ -e $dir/$name ]; do sleep 0.01; done
        echo $name
      done
";

#[test]
fn clients_behind_nginx_survive_the_loss_of_each_coordinator() {
    let ProxiedCluster {
        user,
        cluster,
        _nginx,
    } = &ProxiedCluster::start();
    let project = &user.terminal.project;
    user.terminal.save("gated.yaml", GATED);
    user.run("dagmar run gated.yaml -p dir=$PWD --run-id r --detach --on prod");
    user.run(
        "(dagmar logs -f r/print --on prod > logs; echo $? > logs.code) > /dev/null 2>&1 &
         (dagmar wait r --on prod; echo $? > wait.code) > /dev/null 2>&1 &",
    );
    let wait_for_line = |line: &str| {
        wait_until("the line arrives", || {
            project.read("logs").contains(line).then_some(())
        });
    };

    wait_for_line("started");
    // One of them serves the stream, and one is the leader.
    for name in COORDINATORS {
        cluster.dev(&["kill", name]);
        project.write(name, "");
        wait_for_line(name);
        user.run("dagmar run report.yaml --detach --on prod");
        cluster.dev(&["start", name]);
        cluster.wait_for_voters(&cluster.coordinator(name).0);
    }

    for file in ["logs.code", "wait.code"] {
        let code = wait_until("it ends", || {
            Some(project.read(file)).filter(|code| !code.is_empty())
        });
        assert_eq!(code, "0\n", "{file}");
    }

    assert_eq!(
        project.read("logs"),
        format!("started\n{}\n", COORDINATORS.join("\n"))
    );

    cluster.dev(&["stop"]);
    user.assert_fails("dagmar ls --on prod", "502 Bad Gateway");
}

#[test]
fn a_coordinator_serves_a_public_certificate_beside_its_own() {
    require_root();
    let project = TestProject::new();
    let authority = PublicAuthority::new("first");
    authority.issue(&project);
    let line = block("https-coordinator")
        .replace("/var/lib/dagmar", "c")
        .replace("0.0.0.0:7420", "127.0.0.1:0")
        .replace("/etc/dagmar/", "");
    let arguments: Vec<&str> = line
        .split_whitespace()
        .skip(1)
        .filter(|word| *word != "\\")
        .collect();
    let coordinator = Some(RunningCommand::start(project.command(&arguments)));
    let address = wait_for_coordinator(&project);
    let cluster = Cluster {
        project,
        coordinator,
        worker: None,
        address,
        settings: <_>::default(),
    };
    let join_token = |role| {
        cluster
            .dagmar(&["token", "create", role, "--name", role, "--quiet"])
            .out
    };
    cluster.project.write("join", &join_token("worker"));
    let _worker = cluster.spawn_worker(&["--data", "w", "--token-file", "join"]);

    let user = User::new(&authority, &cluster.address);
    user.get_token(&cluster.address, &cluster.project.path("c/token"));
    user.terminal.save(".join", &join_token("submitter"));
    user.run(&format!(
        "dagmar context add member {} --token-file .join",
        cluster.address
    ));
    user.run("dagmar context add prod $url --token-file anna.token");
    user.run("dagmar run report.yaml --on prod; dagmar run report.yaml --on member");
    user.assert_fails(
        &format!(
            "dagmar ls --on https://{} --token-file anna.token",
            cluster.address
        ),
        "not valid for name",
    );

    // Without SSL_CERT_FILE, the system's roots decide.
    let with_system_roots = "env -u SSL_CERT_FILE -u SSL_CERT_DIR dagmar ls --on prod";
    user.assert_fails(with_system_roots, "is not trusted");
    user.run(&format!(
        "unshare -m sh -ec 'mount --bind .trust /etc/ssl/certs; {with_system_roots}'"
    ));

    let next = PublicAuthority::new("second");
    next.issue(&cluster.project);
    user.assert_fails("dagmar ls --on prod", "is not trusted");
    user.terminal.save(".trust/ca-certificates.crt", &next.root);
    user.run("dagmar run report.yaml --on prod; dagmar run report.yaml --on member");
}
