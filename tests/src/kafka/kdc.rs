//! A Kerberos realm on the loopback interface, with keytabs for the broker and for one user.

use super::USER;
use crate::process::Process;
use crate::run::{self, Scratch};
use anyhow::{Context, Result};
use std::net::TcpStream;
use std::process::Command;

pub(super) const BROKER_PRINCIPAL: &str = "kafka/127.0.0.1@KFS.TEST";

pub(super) struct Kdc {
    _process: Process,
    /// Holds `krb5.conf`, `broker.keytab` and `user.keytab`.
    pub dir: Scratch,
}

impl Kdc {
    pub fn start() -> Result<Kdc> {
        const ENVIRONMENT: &str =
            "export KRB5_CONFIG=$PWD/krb5.conf KRB5_KDC_PROFILE=$PWD/krb5.conf PATH=$PATH:/usr/sbin";
        let dir = Scratch::new("kdc");
        let (address, path) = (format!("127.0.0.1:{}", run::free_port()), dir.path().display());
        let config = format!(
            "[libdefaults]\ndefault_realm = KFS.TEST\ndefault_ccache_name = FILE:{path}/tickets\n\
             dns_lookup_kdc = false\ndns_lookup_realm = false\ndns_uri_lookup = false\n\
             dns_canonicalize_hostname = false\nrdns = false\n\
             [realms]\nKFS.TEST = {{\nkdc = {address}\nkdc_listen = {address}\nkdc_tcp_listen = {address}\n\
             database_name = {path}/principals\nkey_stash_file = {path}/stash\n}}\n\
             [logging]\ndefault = STDERR\n"
        );
        std::fs::write(dir.join("krb5.conf"), config)?;
        let mut script = format!("{ENVIRONMENT}\nkdb5_util create -s -P test\n");
        for (principal, keytab) in [(BROKER_PRINCIPAL, "broker.keytab"), (USER, "user.keytab")] {
            script +=
                &format!("kadmin.local addprinc -randkey {principal}\nkadmin.local ktadd -k {keytab} {principal}\n");
        }
        crate::sh(dir.path(), &script, &[]).context(
            "create a Kerberos realm (`apt-get install krb5-kdc krb5-admin-server krb5-user libsasl2-modules-gssapi-mit`)",
        )?;
        let mut command = Command::new("bash");
        command.arg("-c").arg(format!("{ENVIRONMENT}; exec krb5kdc -n")).current_dir(dir.path());
        let process = Process::start("the KDC", &mut command, &dir.join("kdc.log"))?;
        run::wait_for("the KDC to listen", super::START_BOUND, || TcpStream::connect(&address).ok())
            .with_context(|| process.output())?;
        Ok(Kdc { _process: process, dir })
    }
}
