//! Secrets in AWS Secrets Manager, as moto implements it.

use crate::support::project::{RunningCommand, TestProject};
use crate::support::python::python;
use crate::support::secrets::{assert_secret_is_passed, pipeline_with_secret};
use crate::tools::require_python;
use crate::tools::servers::Server;

#[test]
fn secrets_are_read_from_aws_secrets_manager() {
    let source = "{type: aws-secrets-manager, prefix: app/, region: eu-west-1}";
    let project = TestProject::with(&pipeline_with_secret(source, "KEY"));
    require_python("moto, boto3, flask", "moto[server]");
    let server = Server::start(|port| python(&project, &["-m", "moto.server", "-p", port]));
    let url = format!("http://{}", server.address);
    let variables = [
        ("AWS_ENDPOINT_URL", url.as_str()),
        ("AWS_ACCESS_KEY_ID", "tester"),
        ("AWS_SECRET_ACCESS_KEY", "not secret"),
    ];
    let create = "import boto3, json, sys\n\
                  client = boto3.client('secretsmanager', region_name='eu-west-1')\n\
                  client.create_secret(Name='app/KEY', SecretString='a canary')\n\
                  all = json.dumps({'KEY': 'a canary'})\n\
                  client.create_secret(Name='all', SecretString=all)\n";
    let created = python(&project, &["-c", create])
        .envs(variables)
        .output()
        .expect("Python runs");
    assert!(created.status.success(), "{created:?}");
    assert_secret_is_passed(&project, &variables);

    let single_secret = "{type: aws-secrets-manager, location: all, region: eu-west-1}";
    assert_secret_is_passed(
        &TestProject::with(&pipeline_with_secret(single_secret, "KEY")),
        &variables,
    );

    let project = TestProject::with(&pipeline_with_secret(source, "GONE"));
    let mut run = project.command(&["run"]);
    let run = RunningCommand::start({
        run.envs(variables);
        run
    });
    let run = run.wait();
    assert_eq!(run.code, Some(1));
    assert!(
        run.err.contains("cannot read secret `GONE`: "),
        "{}",
        run.err
    );
}
