//! Uses every released Rust item, with its fields, variants, signature and traits. It only has to compile.
//!
//! The API of 28b35ae includes those of the releases before it. Each later module has only the checks that the earlier
//! ones lack, so keep them all. For a new release, add a module:
//!
//! ```sh
//! RUSTDOC=$PWD/.ci/rustdoc-json cargo doc --workspace --lib --no-deps
//! tests/release/api/generate target/doc/{proto,server,mount}.json >tests/release/api/release_COMMIT.rs
//! ```

#[rustfmt::skip]
#[allow(warnings, clippy::all, clippy::undocumented_unsafe_blocks)]
mod release_28b35ae;

#[rustfmt::skip]
#[allow(warnings, clippy::all, clippy::undocumented_unsafe_blocks)]
mod release_19c583a5;

#[rustfmt::skip]
#[allow(warnings, clippy::all, clippy::undocumented_unsafe_blocks)]
mod release_a325e6d6;

fn any<T>() -> T {
    unreachable!("nothing calls the generated functions")
}

fn is<T: ?Sized>(_: &T) {}

fn output<F: Future>(_: F) -> F::Output {
    any()
}
