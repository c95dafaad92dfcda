//! Text in every encoding and with every line end.

use super::*;

fn saved_forms(text: &str) -> Vec<Vec<u8>> {
    let mut forms = Vec::new();
    for bom in ["", "\u{feff}"] {
        for line_end in ["\n", "\r\n", "\r"] {
            let text = format!("{bom}{}", text.replace('\n', line_end));
            if !bom.is_empty() {
                forms.push(text.encode_utf16().flat_map(u16::to_le_bytes).collect());
                forms.push(text.encode_utf16().flat_map(u16::to_be_bytes).collect());
            }
            forms.push(text.into_bytes());
        }
    }
    forms
}

#[test]
fn every_saved_form_decodes_to_the_same_text() {
    let text = "a = \"ü€𝄞\"\n\n last \n";
    for form in saved_forms(text) {
        assert_eq!(*decode(&form).expect("decodes"), text, "{form:?}");
    }
}

#[test]
fn every_saved_form_gives_the_same_password_with_its_spaces() {
    for form in [" päss ", " päss \n", " päss \na note\n"].into_iter().flat_map(saved_forms) {
        let line = read_password_line(form.as_slice()).expect("reads");
        assert_eq!(*password_of(&line), " päss ".as_bytes(), "{form:?}");
    }
    assert!(password_warning(b"pass ").is_some_and(|warning| warning.contains("space")));
    assert_eq!(password_warning(b"two words"), None);
}

#[test]
fn data_after_a_password_stays_unread() {
    let mut input = &b"secret\r\ndata"[..];
    assert_eq!(*read_password_line(&mut input).expect("reads"), b"secret");
    assert_eq!(input, b"data");
}

#[test]
fn another_encoding_is_refused_with_its_line() {
    let error = decode(b"one\r\ntw\xf6\r\n").expect_err("Latin-1");
    assert_eq!(error.to_string(), "line 2 is not valid UTF-8; save the file as UTF-8");
}

#[test]
fn endless_input_is_refused() {
    assert_eq!(*read(&b"1234"[..], 4).expect("at the limit"), "1234");
    assert_eq!(read(io::repeat(0), 4).expect_err("endless").kind(), io::ErrorKind::FileTooLarge);
    for start in [&b""[..], b"\xff\xfea\0\n\0"] {
        let error = read_password_line(BufReader::new(start.chain(io::repeat(0)))).expect_err("endless");
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
    }
}
