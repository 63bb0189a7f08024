//! The ledger of a project's deliveries, in `.dagmar/deliveries/ledger`.
//!
//! The file is replaced atomically, so only writers need the lock on its directory. A project whose
//! runs have no destination never gets one.
//!
//! A delivery sends a finished run to an outside system, such as an SQL store or MLflow. The ledger
//! lists the deliveries that are still owed, so that `run_sinks` can retry them later.

use std::fmt::Display;
use std::path::PathBuf;

use dagmar_daemon::clock;
use dagmar_history::LedgerStore;
use dagmar_run_log::delivery::{DeliveryChange, DeliveryLedger};
use dagmar_storage::files;
use dagmar_types::encoding;
use dagmar_types::envelope::{self, EnvelopeError, EnvelopeKind};
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::limits::LISTED_DELIVERIES_MAX;

use crate::Project;
use crate::directories::{create_in_state, lock};

const VERSION: u16 = 1;
const DIRECTORY: &str = "deliveries";

impl LedgerStore for Project {
    fn ledger(&self) -> Result<DeliveryLedger, Error> {
        read(self)
    }

    fn change_ledger(&self, change: DeliveryChange) -> Result<(), Error> {
        // No other change has an effect on an empty ledger.
        if !self.state_dir().join(DIRECTORY).exists() && !matches!(change, DeliveryChange::Owe(_)) {
            return Ok(());
        }

        let _lock = lock(&create_in_state(self, DIRECTORY)?)?;

        let mut ledger = read(self)?;
        ledger.apply(change, clock::wall(), LISTED_DELIVERIES_MAX);
        let sealed = envelope::seal_encoded(EnvelopeKind::DeliveryLedger, VERSION, &ledger);
        files::replace_durably(&path(self), &sealed)
    }
}

fn path(project: &Project) -> PathBuf {
    project.state_dir().join(DIRECTORY).join("ledger")
}

fn read(project: &Project) -> Result<DeliveryLedger, Error> {
    let path = path(project);
    let Some(bytes) = files::read_if_exists(&path)? else {
        return Ok(DeliveryLedger::default());
    };

    let name = shell_quote(&path.to_string_lossy());
    let damaged = |cause: &dyn Display| {
        Error::new(Code::Damaged, format!("{name} is corrupt"))
            .with_detail(cause.to_string())
            .with_help(format!("rm {name}    forgets which runs are not delivered"))
            .with_help("dagmar deliver RUN    delivers a run again")
    };
    match envelope::open(EnvelopeKind::DeliveryLedger, VERSION, &bytes) {
        Ok(body) => encoding::decode(body).map_err(|error| damaged(&error)),
        Err(EnvelopeError::UnsupportedVersion(mismatch)) => Err(mismatch.to_error(&name)),
        Err(error) => Err(damaged(&error)),
    }
}
