use weave_os::text::encodings;

use super::*;

#[test]
fn file_is_read_without_comments_blanks_and_duplicates() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("secret");
    std::fs::write(&path, "# since march\nnew secret \n\n  old secret\nnew secret\n").unwrap();

    let secrets = Secrets::from_file(&path).unwrap();

    assert_eq!(*secrets.texts, ["new secret", "old secret"]);
    assert!(!secrets.is_public());
}

#[test]
fn comment_is_no_secret_in_any_encoding() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for first_line in ["# do not share", ""] {
        for bytes in encodings(&format!("{first_line}\nRr3pn1l0zH9lJv2gMrhT6w==\n")) {
            std::fs::write(&file, &bytes).unwrap();
            let secrets = Secrets::from_file(file.path()).unwrap();
            assert_eq!(*secrets.texts, ["Rr3pn1l0zH9lJv2gMrhT6w=="]);
            assert_eq!(secrets.warnings(), [""; 0]);
        }
    }
}

#[test]
fn mark_before_a_secret_stays_for_signing_and_in_tokens() {
    let read = |text| Secrets::from_lines(text, "a test").unwrap();
    let marked = read("\u{feff}Rr3pn1l0zH9lJv2gMrhT6w== \r\n");
    assert_eq!(*marked.to_lines(), "\u{feff}Rr3pn1l0zH9lJv2gMrhT6w==\n");
    assert!(marked.warnings().is_empty() && marked.overlaps(&read("Rr3pn1l0zH9lJv2gMrhT6w==")));
    assert!(read("\u{feff} Rr3pn1l0zH9lJv2gMrhT6w==").warnings()[0].contains("blanks between"));
}

#[test]
fn file_without_a_secret_is_an_error_with_a_hint() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("secret");

    let missing = Secrets::from_file(&path).unwrap_err().to_string();
    assert!(missing.contains(path.to_str().unwrap()), "{missing}");

    std::fs::write(&path, "# nothing yet\n").unwrap();
    let empty = Secrets::from_file(&path).unwrap_err().to_string();
    assert!(empty.contains(path.to_str().unwrap()) && empty.contains("openssl rand"), "{empty}");
}

#[test]
fn too_long_or_too_many_secrets_are_refused() {
    let long = Secrets::from_lines(&"x".repeat(MAX_SECRET_LEN + 1), "a test").unwrap_err();
    assert!(long.to_string().contains("line 1 of a test"), "{long}");

    let many: String = (0..=MAX_SECRETS).map(|number| format!("secret {number}\n")).collect();
    let many = Secrets::from_lines(&many, "a test").unwrap_err();
    assert!(many.to_string().contains("remove those no longer in use"), "{many}");
}

#[test]
fn only_weak_secrets_cause_warnings() {
    for weak in
        ["weave", "secret123", "hunter2", "correct horse", "Passwort2024!", "aaaaaaaaaaaaaaaaaaaaaaaaaaaa"]
    {
        let warnings = Secrets::from_lines(weak, "a test").unwrap().warnings();
        assert_eq!(warnings.len(), 1, "{weak}");
        assert!(!warnings[0].contains(weak) || weak == "weave", "a warning does not show the secret");
    }
    for strong in
        ["Rr3pn1l0zH9lJv2gMrhT6w==", "f3c1a0b9d8e7463524150f1e2d3c4b5a", "tr0ubador staple quilt 91 lamp"]
    {
        let warnings = Secrets::from_lines(strong, "a test").unwrap().warnings();
        assert_eq!(warnings, Vec::<String>::new(), "{strong}");
    }
}

#[test]
fn public_secret_causes_a_warning() {
    let warnings = Secrets::public().warnings();

    assert!(Secrets::public().is_public());
    assert!(warnings[0].contains("anyone who reaches this port can join"), "{warnings:?}");
}

#[test]
fn debug_form_does_not_show_secrets() {
    let secrets = Secrets::from_lines("sesame", "a test").unwrap();

    assert_eq!(format!("{secrets:?}"), "1 secret(s) of a test");
}

#[test]
fn derived_seed_never_changes() {
    // A peer that derives another key cannot connect to any other peer.
    let seeds = Secrets::from_lines("sesame", "a test").unwrap().stretch().unwrap();

    let hex: String = seeds[0].iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, "825b51b513d195c9dc75209f3eac55e61c11fcd9a558810b44896dfba3c6501e");
}

#[test]
fn public_seed_is_the_derived_one() {
    let first_seed = |lines: &str| Secrets::from_lines(lines, "a test").unwrap().stretch().unwrap()[0];

    assert_eq!(first_seed(PUBLIC_SECRET), first_seed(&format!("{PUBLIC_SECRET}\nsesame")));
}

#[test]
fn random_secrets_are_strong_and_different() {
    let one = random_secret();
    assert_ne!(one, random_secret());
    assert!(Secrets::from_lines(&one, "here").unwrap().warnings().is_empty());
}

#[test]
fn cached_seeds_count_only_whole_and_for_the_same_secrets() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("seeds");
    let cached = |text| Secrets::from_lines(text, "a test").unwrap().cached_in(file.clone());
    let seeds = cached("one").stretch().unwrap();
    assert_eq!(seeds, cached("one").run_argon2().unwrap());
    assert_eq!(cached("one").read_seeds(&file), Some(seeds));
    assert_eq!(cached("one\ntwo").read_seeds(&file), None);
    let content = std::fs::read(&file).unwrap();
    for length in 0..content.len() {
        std::fs::write(&file, &content[..length]).unwrap();
        assert_eq!(cached("one").read_seeds(&file), None);
    }
}
