//! Uses every released Rust item, with its fields, variants, signature and traits. It only has to compile.
//!
//! The API of 28b35ae includes those of the releases before it. For a new release, add a module:
//!
//! ```sh
//! RUSTDOC=$PWD/.ci/rustdoc-json cargo doc --workspace --lib --no-deps
//! tests/release/api/generate target/doc/{proto,server,mount}.json
//! ```
//!
//! That checks only the path of an item from an inner crate, so keep the older modules.

#[rustfmt::skip]
#[allow(warnings, clippy::all, clippy::undocumented_unsafe_blocks)]
mod release_28b35ae;

fn any<T>() -> T {
    unreachable!("nothing calls the generated functions")
}

fn is<T: ?Sized>(_: &T) {}

fn output<F: Future>(_: F) -> F::Output {
    any()
}
