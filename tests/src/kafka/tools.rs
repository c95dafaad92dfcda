//! Kafka's own administration tools, so that tests run the very commands that kfs prints.

use super::{cache_dir, fetch_class_path, java};
use crate::run;
use anyhow::{Context, Result, ensure};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Stdio};

/// Pinned, because `Tools.java` names classes that move between releases.
const POM: &str = r#"<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>kfs</groupId><artifactId>kafka-tools-for-tests</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>4.1.0</version></dependency>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka-tools</artifactId><version>4.1.0</version>
      <exclusions><exclusion><groupId>*</groupId><artifactId>*</artifactId></exclusion></exclusions></dependency>
  </dependencies>
</project>
"#;

/// One JVM for all commands. It ends when its input is closed.
pub(super) struct Tools(Child);

impl Tools {
    /// Relative paths in commands start at `dir`.
    pub fn start(dir: &Path) -> Result<Tools> {
        std::fs::write(dir.join("Tools.java"), include_str!("Tools.java"))?;
        let mut command = java(&fetch_class_path(&cache_dir()?.join("tools"), POM)?);
        command.args(["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "Tools.java"]);
        command.current_dir(dir).env(run::MARK, run::root()).stdin(Stdio::piped()).stdout(Stdio::piped());
        Ok(Tools(command.spawn().context("start Kafka's tools")?))
    }

    /// Runs a command whose arguments need no quotes. The tools' own timeouts bound the wait.
    pub fn run(&mut self, command: &str) -> Result<()> {
        writeln!(self.0.stdin.as_mut().expect("stdin is piped"), "{command}")?;
        let mut reply = String::new();
        BufReader::new(self.0.stdout.as_mut().expect("stdout is piped")).read_line(&mut reply)?;
        ensure!(reply.starts_with("0 "), "`{command}` failed: {reply}");
        Ok(())
    }
}
