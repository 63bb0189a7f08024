//! Microsoft's emulator of Azure Blob Storage.

use std::process::Command;

use crate::support::cluster::ClusterSettings;
use crate::support::python::interpreter;
use crate::tools::servers::Server;

/// An emulator with the container `files`.
pub struct Azurite(Server);

impl Azurite {
    pub fn start() -> Azurite {
        let azurite = Azurite(Server::start(|port| {
            let program = std::env::var_os("DAGMAR_AZURITE");
            let mut command = Command::new(program.unwrap_or_else(|| "azurite-blob".into()));
            command.args([
                "--blobPort",
                port,
                "--inMemoryPersistence",
                "--skipApiVersionCheck",
            ]);
            command.args(["--disableTelemetry", "--silent"]);
            command
        }));
        azurite.create(&["files"]);
        azurite
    }

    pub fn put(&self, key: &str, text: &str) {
        self.create(&[&format!("files/{key}"), text]);
    }

    fn create(&self, arguments: &[&str]) {
        let mut command = Command::new(interpreter());
        command
            .args(["-c", include_str!("azurite.py"), &self.0.address])
            .args(arguments);
        let output = command.output().expect("Python starts");
        assert!(output.status.success(), "{output:?}");
    }

    pub fn settings(&self) -> ClusterSettings {
        let variables = vec![
            ("AZURE_STORAGE_USE_EMULATOR".to_owned(), "true".to_owned()),
            (
                "AZURITE_BLOB_STORAGE_URL".to_owned(),
                format!("http://{}", self.0.address),
            ),
        ];
        let store = Some("az://files/team".to_owned());
        ClusterSettings {
            store,
            variables,
            ..ClusterSettings::default()
        }
    }
}
