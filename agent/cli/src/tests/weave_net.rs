//! Scripts that were written for Weave Net.

use super::*;

/// The 64 options of Weave Net 2.8.1 by their result, and the two that its script adds.
const SILENT: &str = "--host=10.0.0.1 --port=7000 --resume --expect-npc --nickname=a --password=p --log-level=debug --conn-limit=9 \
    --no-discovery --mtu=1376 --http-addr=127.0.0.1:6784 --metrics-addr=0.0.0.0:6782 --ipalloc-init=observer \
    --ipalloc-range=10.2.0.0/16 --no-dns --no-fastdp --trusted-subnets=10.0.0.0/8 --no-masq-local --no-rewrite-hosts \
    --no-restart --no-detect-tls --docker-api=unix:///d --dns-ttl=5 --resolv-conf=/r \
    --dns-domain=example. --plugin";
const WARNED: &str = "--min-protocol-version=2 --weave-bridge=weave --docker-bridge=docker0 --name=00:00:00:00:00:01 --pkt-debug \
    --profile=/p --bufsz=16 --status-addr=127.0.0.1:6782 --ipalloc-default-subnet=10.32.0.0/12 \
    --dns-listen-address=:53 --dns-fallback-timeout=1s --datapath=datapath --no-bridged-fastdp \
    --proc-path=/host/proc --host-root=/host --plugin-v2-multicast --plugin-socket=/s --plugin-mesh-socket=/s \
    --hostname-from-label=l --hostname-match=m --hostname-replacement=r --rewrite-inspect --no-default-ipalloc --tlscacert=/c \
    --tlscert=/c --tls --tlskey=/k --tlsverify --without-dns --no-multicast-route";
const REFUSED: &str = "--version --print-peer-name --db-prefix=/weavedb/weave --awsvpc \
    --peer-discovery-url=u --advertise-address=10.0.0.1 --plugin-v2 --proxy -H=unix:///s";

/// Returns the agent's warnings about Weave Net's options, or the refusal.
fn launch_with(options: &str) -> Result<Vec<String>, String> {
    let backend = FakeBackend::default();
    let words: Vec<_> = ["--local", "launch"].into_iter().chain(options.split(' ')).collect();
    let output = weave(&backend, &words);
    let Some(settings) = backend.launched.take().pop() else {
        assert_eq!(output.exit, Exit::Usage, "{options}");
        return Err(output.err);
    };
    Ok(settings.notes.into_iter().filter(|note| note.starts_with("Weave Net's")).collect())
}

#[test]
fn each_launch_option_works_or_warns_or_is_refused_with_the_reason() {
    let [silent, warned, refused] = [SILENT, WARNED, REFUSED].map(|all| all.split(' ').collect::<Vec<_>>());
    // `--token` has another meaning here.
    assert_eq!(silent.len() + warned.len() + refused.len() + 1, 64 + 2);
    let name = |option: &'static str| option.split('=').next().unwrap();
    for option in silent {
        assert_eq!(launch_with(option), Ok(Vec::new()), "{option}");
    }
    for option in warned {
        let warnings = launch_with(option).unwrap();
        assert!(
            warnings.len() == 1 && warnings[0].contains(&format!(" {} has no effect: ", name(option))),
            "{warnings:?}"
        );
    }
    for option in refused {
        let refusal = launch_with(option).unwrap_err();
        assert!(refusal.contains(&format!(" {} is not supported: ", name(option))), "{refusal}");
    }
}

#[test]
fn value_decides_whether_an_option_is_harmless() {
    for options in [
        "--proxy=false --plugin=false --awsvpc=0 node2",
        "--docker-api= --db-prefix=",
        "--proxy --proxy=false",
    ] {
        assert_eq!(launch_with(options), Ok(Vec::new()), "{options}");
    }
    assert_eq!(launch_with("--bufsz 16 node2").unwrap().len(), 1);
    for options in [
        "--weave-bridge=other",
        "--ipalloc-default-subnet=10.32.1.0/24",
        "--name=02:00:00:00:00:01 --ipalloc-init=seed=02:00:00:00:00:01",
    ] {
        assert!(launch_with(options).unwrap_err().contains("is not supported"), "{options}");
    }
}

#[test]
fn names_are_added_with_the_arguments_of_weave_net() {
    let node = node();
    assert_eq!(
        node.weave(&["--local", "dns-add", "192.0.2.7", "10.32.0.9/12", "-h", "db.weave.local"]).exit,
        Exit::Done
    );
    assert_eq!(node.weave(&["dns-remove", "192.0.2.7"]).exit, Exit::Done);
    let expected = [
        r#"dns {"add":{"attachment":null,"addresses":["192.0.2.7","10.32.0.9"],"names":["db.weave.local."]}}"#,
        r#"dns {"remove":{"attachment":null,"addresses":["192.0.2.7"],"names":[]}}"#,
    ];
    assert_eq!(node.agent.requests(), expected);
    for words in
        [&["dns-add", "192.0.2.7"][..], &["dns-add", "192.0.2.300", "web", "-h", "db"], &["dns-remove"]]
    {
        assert_eq!(node.weave(words).exit, Exit::Usage, "{words:?}");
    }
    assert!(node.weave(&["env"]).err.contains("docker network create --driver weave"));
}

#[test]
fn stop_ends_the_agent_and_can_be_repeated() {
    let node = node();
    assert_eq!(node.weave(&["--local", "stop"]).exit, Exit::Done);
    assert_eq!(node.weave(&["status"]).exit, Exit::NotRunning);
    let again = node.weave(&["stop"]);
    assert_eq!((again.exit, again.err.as_str()), (Exit::Done, "note: no agent is running\n"));
}
