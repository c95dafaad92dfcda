//! Brokers that all test processes of one `tests/run` share.

use crate::broker::{Broker, PARENT_BROKER_VAR};
use crate::kafka::managed::{self, ManagedKafka};
use anyhow::{Context, Result};
use std::ffi::OsString;
use std::process::{Command, ExitCode};

/// Takes `[--managed] COMMAND...`, and runs the command with the brokers' addresses in its environment.
pub fn with_kafka(args: impl Iterator<Item = OsString>) -> Result<ExitCode> {
    let mut args = args.peekable();
    let wants_managed = args.next_if(|arg| arg == "--managed").is_some();
    let mut command = Command::new(args.next().context("usage: with-kafka [--managed] COMMAND...")?);
    command.args(args).env(PARENT_BROKER_VAR, Broker::shared_kafka()?.bootstrap());
    if wants_managed {
        command.env(managed::PARENT_BROKER_VAR, serde_json::to_string(ManagedKafka::shared())?);
    }
    Ok(if command.status()?.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
