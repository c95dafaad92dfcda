//! Seeded damage to saved logins and their credentials. Nothing here connects.

use super::*;
use crate::Secret;
use kfs_support::damage::{self, assert_explains};
use proto::login::{DeviceCredential, DeviceSecret};
use std::cell::RefCell;

const BROKERS: &str = "127.0.0.1:1";

thread_local! {
    /// Tests share one environment, so they cannot set `XDG_CONFIG_HOME`.
    pub(super) static LOGINS_DIR: RefCell<Option<PathBuf>> = const { RefCell::new(None) };
}

/// A machine with its own logins and an empty configuration.
struct Machine(tempfile::TempDir);

impl Machine {
    fn new() -> Machine {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("config.toml"), "").unwrap();
        LOGINS_DIR.set(Some(dir.path().join("logins")));
        Machine(dir)
    }

    fn options(&self, user: Option<&str>, brokers: Option<&str>) -> Options {
        let (user, brokers) = (user.map(str::to_owned), brokers.map(str::to_owned));
        Options { config: Some(self.0.path().join("config.toml")), user, brokers, ..Options::default() }
    }

    fn log_in(&self, user: &str, at_seconds: u64) -> SavedLogin {
        let options = self.options(Some(user), Some(BROKERS));
        let login = SavedLogin::prepare(&options, &Config::load(&options).unwrap(), user, false).unwrap();
        login.save_as_of(SystemTime::UNIX_EPOCH + Duration::from_secs(at_seconds)).unwrap();
        login
    }

    fn select(&self, user: Option<&str>, brokers: Option<&str>) -> anyhow::Result<Config> {
        let options = self.options(user, brokers);
        complete_config(&options, Config::load(&options)?)
    }
}

#[test]
fn a_second_login_gets_the_file_of_the_first_only_at_its_address() {
    let machine = Machine::new();
    machine.log_in("alice", 1);
    let has_file = |brokers| {
        let options = Options { config: None, ..machine.options(Some("alice"), Some(brokers)) };
        let config = SavedLogin::with_earlier_file(&options, Config::load(&options).unwrap()).unwrap();
        assert_eq!(config.brokers.as_deref(), Some(brokers));
        config.files.contains(&machine.0.path().join("config.toml"))
    };
    assert!(has_file(BROKERS));
    assert!(!has_file("127.0.0.1:2"));
}

#[test]
fn a_login_saves_the_file_that_it_connected_with() {
    let machine = Machine::new();
    machine.log_in("alice", 1);
    let (alices_file, bobs_file) = (machine.0.path().join("config.toml"), machine.0.path().join("bob.toml"));
    fs::write(&bobs_file, "").unwrap();
    let options = Options { config: Some(bobs_file.clone()), ..machine.options(Some("bob"), Some(BROKERS)) };
    SavedLogin::prepare(&options, &Config::load(&options).unwrap(), "bob", false).unwrap().save().unwrap();

    for (user, file) in [("alice", &alices_file), ("bob", &bobs_file), ("carol", &bobs_file)] {
        let options = Options { config: None, ..machine.options(Some(user), Some(BROKERS)) };
        let config = SavedLogin::with_earlier_file(&options, Config::load(&options).unwrap()).unwrap();
        assert_eq!(config.files.last(), Some(file), "{user}");
        assert_eq!(SavedLogin::prepare(&options, &config, user, false).unwrap().config.as_ref(), Some(file), "{user}");
    }
}

#[test]
fn seeded_damage_to_a_login_never_selects_another_one() {
    let machine = Machine::new();
    let (bob, alice) = (machine.log_in("bob", 1), machine.log_in("alice", 2));
    let path = alice.dir.join(DESCRIPTION);
    damage::for_each(&path, 200, |_| {
        for (user, brokers) in [(None, None), (None, Some(BROKERS)), (Some("alice"), None)] {
            match machine.select(user, brokers) {
                Ok(config) => assert_eq!(config.credential, Some(alice.credential())),
                Err(error) => assert_explains(&format!("{error:#}"), &path, "kfs login"),
            }
            match SavedLogin::source(&machine.options(user, brokers)) {
                Ok(source) => assert!(!source.unwrap().starts_with("bob@")),
                Err(error) => assert_explains(&format!("{error:#}"), &path, "kfs login"),
            }
        }
        let logged_out = SavedLogin::find(&machine.options(None, None));
        assert!(logged_out.ok().is_none_or(|found| found.unwrap().0.dir == alice.dir));
        assert_eq!(machine.select(Some("bob"), None).unwrap().credential, Some(bob.credential()));
    });
}

#[test]
fn seeded_damage_to_a_credential_is_not_a_wrong_login() {
    let machine = Machine::new();
    let (path, secret) = (machine.log_in("alice", 1).credential(), DeviceSecret::random());
    let intact =
        DeviceCredential { user: "alice".into(), device: "desk".into(), secret, brokers: Some(BROKERS.into()) };
    intact.write(&path).unwrap();
    let config = machine.select(None, None).unwrap();
    damage::for_each(&path, 200, |_| match Login::from_config(&config) {
        Ok(login) => {
            let Secret::Device(read) = &login.secret else { panic!("the credential was skipped") };
            assert_eq!((&read.user, &read.device), (&intact.user, &intact.device));
            assert_eq!(read.secret.as_password(), intact.secret.as_password());
        }
        Err(error) => assert_explains(&format!("{error:#}"), &path, "kfs login"),
    });
}

#[test]
fn logging_in_again_repairs_or_supersedes_a_damaged_login() {
    for user in ["alice", "bob"] {
        let machine = Machine::new();
        let emptied = File::create(machine.log_in("alice", 1).dir.join(DESCRIPTION)).unwrap();
        emptied.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert!(machine.select(None, None).is_err());
        let login = machine.log_in(user, 2);
        assert_eq!(machine.select(None, None).unwrap().credential, Some(login.credential()));
        assert_eq!(machine.select(Some("alice"), None).is_ok(), user == "alice");
    }
}

#[test]
fn an_address_that_was_edited_on_windows_is_used() {
    let machine = Machine::new();
    let path = machine.log_in("alice", 1).dir.join(DESCRIPTION);
    let text = fs::read_to_string(&path).unwrap().replace(BROKERS, "127.0.0.1:2").replace('\n', "\r\n");
    fs::write(path, format!("\u{feff}{text}")).unwrap();
    assert_eq!(machine.select(None, None).unwrap().brokers.as_deref(), Some("127.0.0.1:2"));
}
