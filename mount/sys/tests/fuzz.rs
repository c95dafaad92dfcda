//! Fuzzes the parsers of mount options and sources.

use kfs_support::fuzz::run;
use kfs_sys::options::{MountOptions, Source};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

#[test]
fn mount_options() {
    const VALUES: [&str; 12] =
        ["", "", "", "=0", "=1000", "=0755", "=30s", "=64M", "=user", "=/a", "=\"a,b\"", "=16777216T"];
    let columns = include_str!("../src/options/help.txt").lines().filter_map(|line| line.strip_prefix("  "));
    let options = columns.flat_map(|line| line.split("  ").next().unwrap_or_default().split([',', ' ']));
    let names: Vec<&str> = options.filter_map(|option| option.split('=').next()).filter(|n| !n.is_empty()).collect();
    assert!(names.contains(&"timeout"), "{names:?}");
    run("mount options", |choices| {
        let source = choices.mutate(b"alice@kafka1:9092,[::1]:9093");
        if let Err(error) = Source::parse(OsStr::from_bytes(&source)) {
            assert!(!error.to_string().contains(char::is_control), "{error:?}");
        }
        let sample: Vec<String> =
            (0..=choices.below(3)).map(|_| [choices.pick(&names), choices.pick(&VALUES)].concat()).collect();
        let input = choices.mutate(sample.join(",").as_bytes());
        let parse = |is_sloppy| {
            let mut options = MountOptions::default();
            options.add(OsStr::from_bytes(&input), is_sloppy).map(|()| options.of_daemon())
        };
        let (strict, sloppy) = (parse(false), parse(true));
        match &strict {
            Ok(options) => assert_eq!(sloppy.ok().as_ref(), Some(options)),
            Err(error) => assert!(!error.to_string().contains(char::is_control), "{error:?}"),
        }
        strict.is_ok()
    });
}
