//! Tests options and variables with blanks, line ends, byte order marks and another letter case.

use weave_os::text::encodings;

use super::*;

#[test]
fn variables_mean_the_same_with_blanks_and_in_capitals() {
    let keywords = [
        ("WEAVE_OPEN_TO_ANYONE", "false"),
        ("WEAVE_ENCRYPT", "off"),
        ("WEAVE_NO_FASTDP", "no"),
        ("NO_MASQ_LOCAL", "0"),
        ("EXPECT_NPC", "false"),
        ("CONN_LIMIT", "7"),
        ("IPALLOC_RANGE", "10.128.0.0/16"),
        ("IPALLOC_INIT", "consensus=3"),
        ("WEAVE_IPV6_PREFIX", "auto"),
        ("WEAVE_IPV6_ONLY", "true"),
        ("WEAVE_MTU", "1400"),
        ("WEAVE_HTTP_ADDR", "off"),
        ("WEAVE_METRICS_ADDR", ""),
        ("NODE_NAME", "node1"),
        ("KUBE_PEERS", "node2\nnode3"),
        ("KUBERNETES_SERVICE_HOST", "api"),
        ("KUBERNETES_SERVICE_PORT", "6443"),
        ("WEAVE_RECLAIM_AFTER", "5"),
    ];
    let paths = [("WEAVE_DATA_DIR", "/d"), ("WEAVE_RUN_DIR", "/r"), ("WEAVE_SECRET_FILE", "/s")];
    let settings = |keyword: fn(&str) -> String, padded: fn(String) -> String| {
        let keywords = keywords.iter().map(|(name, value)| (*name, keyword(value)));
        let all = keywords.chain(paths.map(|(name, path)| (name, path.to_owned())));
        let all: Vec<_> = all.map(|(name, value)| (name, padded(value))).collect();
        let output = launched_with(&all.iter().map(|(name, value)| (*name, &**value)).collect::<Vec<_>>());
        output.lines().find(|line| line.contains("Some(Settings")).expect(&output).to_owned()
    };
    let plain = settings(str::to_owned, |value| value);
    assert!(plain.contains("open_to_anyone: false") && plain.contains("notes: []"), "{plain}");
    let padded = |value: String| format!("\u{feff} {} \r", value.replace('\n', "\r\n"));
    assert_eq!(settings(str::to_uppercase, padded), plain);
}

#[test]
fn unknown_word_does_not_open_the_mesh() {
    for word in ["flase", "disabled", "\"false\""] {
        let refused = launched_with(&[("WEAVE_OPEN_TO_ANYONE", word)]);
        assert!(refused.contains("Usage") && refused.contains("variable WEAVE_OPEN_TO_ANYONE"), "{refused}");
    }
    assert!(launched_with(&[("WEAVE_OPEN_TO_ANYONE", "Yes ")]).contains("open_to_anyone: true"));
}

#[test]
fn unknown_word_turns_other_switches_on_with_a_warning() {
    for word in ["enabled", " "] {
        let launched = launched_with(&[("WEAVE_ENCRYPT", word)]);
        assert!(launched.contains("encrypt: Always"), "{launched}");
        assert!(launched.contains("notes: [\"WEAVE_ENCRYPT (or --encrypt) is"), "{launched}");
    }
    assert!(launched_with(&[("WEAVE_PASSWORD", " ")]).contains("password: Some("));
}

fn settings_of(options: &[&str]) -> Settings {
    let backend = FakeBackend::default();
    let output = weave(&backend, &[&["launch"], options].concat());
    backend.launched.take().pop().expect(&output.err)
}

#[test]
fn lists_may_have_blanks_and_choices_capitals() {
    // systemd splits `WEAVE_PEERS=a, b` at the blank.
    for words in [&["a,", "b"][..], &["a,b"], &["A https://b/"]] {
        assert_eq!(settings_of(words).mesh.peers.concat(), settings_of(&["a", "b"]).mesh.peers.concat());
    }
    assert!(refusal_of("launch|,").contains("invalid value"));
    assert_eq!(
        settings_of(&["--methods=quic, sleeve,", "--port=7000/udp", "--reclaim-after=1h", "--dns-ttl=1m"]),
        settings_of(&["--methods=quic,sleeve", "--port=7000", "--reclaim-after=3600", "--dns-ttl=60"]),
    );
    assert_eq!(
        settings_of(&["--trusted-subnets=10.0.0.0/8, fd00::/8", "--methods=QUIC", "--log-level=WARNING"]),
        settings_of(&["--trusted-subnets=10.0.0.0/8,fd00::/8", "--methods=quic", "--log-level=warning"]),
    );
    let words = ["weave", "launch", "--kubernetes"].map(OsString::from).to_vec();
    let words = args::with_extra(&words, "\u{feff}--encrypt\r\n--resume\r\n").unwrap();
    assert_eq!(words[3..], ["--encrypt", "--resume"]);
}

#[test]
fn existing_directory_keeps_the_blanks_in_its_name() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data\r");
    let data_dir = || settings_of(&["--data-dir", path.to_str().unwrap()]).paths.data_dir;
    assert_eq!(data_dir(), dir.path().join("data"));
    fs::create_dir(&path).unwrap();
    assert_eq!(data_dir(), path);
}

fn token() -> weave_links::JoinToken {
    weave_links::JoinToken {
        options: String::new(),
        invitation: None,
        universe: weave_proto::peer::UniverseId(7),
        peers: vec!["node1".parse().unwrap()],
        is_outside: false,
        secrets: weave_links::Secrets::from_lines("open sesame, said Ali Baba to the rock", "the join token")
            .unwrap(),
    }
}

/// Returns the message with which a command line is refused. Its words are separated by `|`.
fn refusal_of(line: &str) -> String {
    let backend = FakeBackend::default();
    let output = weave(&backend, &line.split('|').collect::<Vec<_>>());
    assert_eq!((output.exit, output.out.as_str()), (Exit::Usage, ""), "{line}");
    assert!(backend.launched.borrow().is_empty(), "{line}");
    output.err
}

#[test]
fn empty_option_founds_no_mesh() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let empty_file = format!("--token-file|{}", file.path().display());
    for option in [
        "--token|",
        "--token= ",
        &empty_file,
        "--password|",
        "--node-name|",
        "--api-server=",
        "--expect-npc=",
    ] {
        let refusal = refusal_of(&format!("launch|{option}"));
        assert!(refusal.contains(" is empty: "), "{option}: {refusal}");
    }
    assert!(refusal_of("launch|--password|--encrypt").contains("followed by an option"));
    assert_eq!(settings_of(&["--http-addr="]), settings_of(&["--http-addr=off"]));
}

#[test]
fn misplaced_token_is_explained_and_never_printed() {
    let token = token().to_string();
    let (head, tail) = token.split_at(30);
    for (line, cause) in [
        (format!("launch|{token}"), "wrong place"),
        (format!("launch|{head}|{tail}"), "wrong place"),
        (format!("launch|–token|{token}"), "wrong place"),
        (format!("launch|--token-file|{token}"), "wrong place"),
        (format!("launch|--nickname={token}"), "wrong place"),
        (format!("launch|--token|weave|launch|--token|{token}"), "wrong place"),
        (format!("connect|{token}"), "wrong place"),
        (token.clone(), "wrong place"),
        (format!("launch|--password|{token}"), "instead of --password"),
        (format!("launch|--token|{head}|{tail}|--resume"), "cut into several words"),
        (format!("launch|--token|{head}|x{tail}"), "damaged"),
        (format!("launch|--token\u{a0}{token}"), "no-break"),
    ] {
        let refusal = refusal_of(&line);
        assert!(refusal.contains(cause) && !refusal.contains(&tail[20..30]), "{line}: {refusal}");
    }
    let refusal = launched_with(&[("KUBE_PEERS", &token)]);
    assert!(refusal.contains("KUBE_PEERS contains a join token") && !refusal.contains(tail), "{refusal}");
    assert!(launched_with(&[("WEAVE_TOKEN", &token), ("MY_TOKEN", &token)]).contains("join: Some("));
}

#[test]
fn beginning_of_a_token_is_no_peer_and_is_never_printed() {
    for word in ["weave-join-lq1wEj", "WEAVE-JOIN-lq1wEj", "weave-join-lq1wEj…"] {
        for command in ["launch|", "launch|node1|", "launch|--kube-peers=node1,", "connect|"] {
            let refusal = refusal_of(&format!("{command}{word}"));
            assert!(
                refusal.contains("wrong place") && !refusal.contains("lq1w"),
                "{command}{word}: {refusal}"
            );
        }
    }
    assert_eq!(settings_of(&["--nickname=weave-join-1", "my-weave-join-1"]).mesh.peers.len(), 1);
}

#[test]
fn token_file_is_read_in_any_encoding_up_to_a_limit() {
    let token = token();
    let file = tempfile::NamedTempFile::new().unwrap();
    for bytes in encodings(&format!("{token}\n")) {
        fs::write(&file, bytes).unwrap();
        let settings = settings_of(&["--token-file", file.path().to_str().unwrap()]);
        assert_eq!(settings.identity.join.as_ref(), Some(&token));
    }
    let output = weave(&FakeBackend::default(), &["launch", "--token-file", "/dev/zero"]);
    assert!(output.exit == Exit::Usage && output.err.contains("limit of 1 MiB"), "{}", output.err);
}

#[test]
fn false_from_a_yaml_file_means_off() {
    for name in ["WEAVE_IPV6_PREFIX", "WEAVE_TCP_PORT", "WEAVE_NO_MASQUERADE", "WEAVE_METRICS_ADDR"] {
        let settings = |word| {
            let output = launched_with(&[(name, word)]);
            output.lines().find(|line| line.contains("Some(Settings")).expect(&output).to_owned()
        };
        assert_eq!(settings("false"), settings("off"), "{name}");
    }
}
