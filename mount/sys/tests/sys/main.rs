//! Tests of `kfs_sys` with real mounts, daemons, supervisors and signals.
//!
//! The runner enters new pid and mount namespaces, so all mounts and processes end with it. Without root it also enters
//! a user namespace, and reports the tests that need root as not run.
//!
//! Tests run sequentially, each in its own directory. Their helper processes are this binary, in one of the [`roles`].
//! The runner accepts libtest's name filters and `--list`.

mod attaching;
mod callers;
mod filesystem;
mod lifecycle;
mod roles;
mod runner;
mod unmounting;
mod unprivileged;

fn main() {
    if let Some(role) = std::env::var_os(roles::ROLE) {
        roles::run_role(&role.to_string_lossy());
        return;
    }
    let mut tests = Vec::new();
    tests.extend_from_slice(attaching::TESTS);
    tests.extend_from_slice(lifecycle::TESTS);
    tests.extend_from_slice(callers::TESTS);
    tests.extend_from_slice(unmounting::TESTS);
    tests.extend_from_slice(unprivileged::TESTS);
    runner::run(&tests);
}
