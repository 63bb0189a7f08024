//! A run by name gets the code and the parameters of the active version.

use crate::support::deployer::Deployer;

#[test]
fn a_run_gets_the_deployed_code_and_parameters_unless_it_has_its_own() {
    let pipeline = |version: &str| {
        format!(
            "parameters: {{target: dev}}\nsteps: {{a: {{command: 'echo {version} $target >> DIR/log'}}}}"
        )
    };
    let deployer = Deployer::new();
    deployer.deploy("etl", &pipeline("one"), &["-p", "target=prod"]);
    deployer.json("run etl");
    deployer.json("run etl -p target=test");
    deployer.deploy("etl", &pipeline("two"), &["-p", "target=eu"]);
    deployer.json("run etl");
    assert_eq!(deployer.take_log(), ["one prod", "one test", "two eu"]);
}
