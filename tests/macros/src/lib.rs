//! Attributes for tests.

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};

/// Like `#[tokio::test]`, but in virtual time. The crate's root must import `server::testing`.
#[proc_macro_attribute]
pub fn simulated_test(_: TokenStream, function: TokenStream) -> TokenStream {
    let code = |text: &str| text.parse::<TokenStream>().expect("valid tokens");
    let followed_by = |text: &str, tree: TokenTree| TokenStream::from_iter([code(text), tree.into()]);
    let mut signature = Vec::from_iter(function);
    let future = followed_by("async", signature.pop().expect("a function ends in its body"));
    let call = followed_by("crate::testing::simulate", Group::new(Delimiter::Parenthesis, future).into());
    signature.retain(|tree| tree.to_string() != "async");
    code("#[test]").into_iter().chain(signature).chain([Group::new(Delimiter::Brace, call).into()]).collect()
}
