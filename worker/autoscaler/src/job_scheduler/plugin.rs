//! Starts workers for the autoscaler on a job scheduler that has no built-in support.
//!
//! For `exec:NAME`, each operation runs the program `dagmar-NAME` with a JSON request on its
//! standard input. `arguments` come from the user, and are passed on unchanged.

use dagmar_daemon::subprocess;
use dagmar_integrations::plugin::{PluginCall, PluginOperation, strings};
use dagmar_types::error::Error;
use dagmar_types::plugin::Plugin;
use serde_json::json;

use crate::job::{ActiveJobs, Job, WorkerTemplate};

pub fn submit_call<'a>(
    plugin: &'a Plugin,
    job: &Job,
    worker: &WorkerTemplate,
    arguments: &[String],
) -> PluginCall<'a> {
    let params = json!({
        "name": job.name,
        "script": worker.script(job, ""),
        "cpus": job.cpus,
        "memory_mib": job.memory_mib,
        "gpus": job.gpus,
        "time_limit_seconds": job.time_limit.map(|limit| limit.as_std().as_secs()),
        "secrets": worker.secrets,
        "arguments": arguments,
    });
    PluginCall::new(plugin, PluginOperation::SubmitJob, params)
}

pub fn cancel(plugin: &Plugin, job: &str, arguments: &[String]) -> Result<(), Error> {
    let params = json!({ "name": job, "arguments": arguments });
    PluginCall::new(plugin, PluginOperation::CancelJob, params).send(subprocess::command)?;
    Ok(())
}

pub fn list(plugin: &Plugin, group: &str, arguments: &[String]) -> Result<ActiveJobs, Error> {
    let params = json!({ "pool": group, "arguments": arguments });
    let call = PluginCall::new(plugin, PluginOperation::ListJobs, params);
    let names = strings(&call.send(subprocess::command)?["jobs"])
        .ok_or_else(|| call.invalid_result("a list of strings in `result.jobs`"))?;
    Ok(names.into_iter().map(|name| (name, None)).collect())
}
