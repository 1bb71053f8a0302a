//! A copy of an agent's memory does not decrypt the packets of an earlier session or epoch.
//!
//! The tests record packets on the wire, read the memory of both agents, and try every random-looking part of it as
//! each of the secrets in docs/development/wire-sleeve.md. They need a processor with AES instructions.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use aws_lc_rs::cipher::{AES_128, DecryptingKey, DecryptionContext, UnboundCipherKey};
use aws_lc_rs::{digest, hmac};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ClientConfig, ClientConnection, Connection, RootCertStore, ServerConfig, ServerConnection};
use weave_netns::capture::Capture;
use weave_netns::host::UPLINK;
use weave_netns::pair::{BLOCK_TUNNEL_PORTS, PASSWORD, PathKind};
use weave_netns::probe::{self, Flow};
use weave_netns::wait::{pause, until};
use weave_netns::{AgentOptions, Pair, eventually, run_in_lab};
use weave_sleeve::keys::{ChainKey, Role, Suite};

const EPOCH: Duration = Duration::from_secs(120);
/// For how long replaced keys still decrypt late packets, and two ticks of the agent.
const LATE_PACKETS: Duration = Duration::from_secs(12);
/// The length of the IPv4, UDP and record headers.
const HEADERS_LEN: usize = 20 + 8 + 16;
/// The position of the receiver index.
const INDEX_AT: usize = 20 + 8 + 4;
/// The number of a block of 16 bytes in which the recorded packets have only zeros.
const ZERO_BLOCK: usize = 8;
const DIRECTIONS: [&[u8]; 2] = [b"initiator to responder", b"responder to initiator"];

/// One ping and its reply, as a listener has recorded them.
struct Recording {
    /// The two receiver indices.
    indices: [[u8; 4]; 2],
    /// One block of each packet's keystream.
    keystream: [[u8; 16]; 2],
}

impl Recording {
    fn take(pair: &Pair) -> Result<Self> {
        let packets = "ip and udp port 6785 and udp[8] & 0x0f != 2 and greater 700";
        let capture = Capture::hex(&*pair.hosts[0].ns()?, UPLINK, packets)?;
        pair.one.ns().run(&format!("ping -c 1 -s 777 -p 00 {}", pair.other.ip()))?;
        let is_whole =
            |packets: &Vec<Vec<u8>>| packets.iter().filter(|packet| packet.len() > 700).count() >= 2;
        let packets = until("both packets are captured", || capture.packets(), is_whole)?;
        let block = HEADERS_LEN + 16 * ZERO_BLOCK;
        Ok(Self {
            indices: [0, 1].map(|packet| std::array::from_fn(|at| packets[packet][INDEX_AT + at])),
            keystream: [0, 1].map(|packet| std::array::from_fn(|at| packets[packet][block + at])),
        })
    }

    /// Returns what the memory of a process has that decrypts the recording.
    fn secrets_in(&self, pid: u32) -> Result<BTreeSet<&'static str>> {
        let mut found = BTreeSet::new();
        for region in writable_memory(pid)? {
            for candidate in region.windows(48).filter(|window| looks_random(&window[..32])) {
                found.extend(self.kind_of_secret(candidate));
            }
        }
        Ok(found)
    }

    fn kind_of_secret(&self, candidate: &[u8]) -> Option<&'static str> {
        let short = &candidate[..32];
        let tests = [
            ("a key", self.is_key(&short[..16])),
            ("a chain key", self.is_chain_key(short)),
            ("the root", self.is_root(short)),
            ("the exported secret", self.is_exported(short)),
            ("the exporter secret of TLS", self.is_exporter_secret(candidate)),
        ];
        tests.into_iter().find(|(_, holds)| *holds).map(|(kind, _)| kind)
    }

    /// GCM's keystream is the encrypted nonce and a count, which starts at 2. So the test needs no nonce.
    fn is_key(&self, key: &[u8]) -> bool {
        let mut blocks = self.keystream.concat();
        let key = UnboundCipherKey::new(&AES_128, key).and_then(DecryptingKey::ecb);
        let decrypted = key.and_then(|key| key.decrypt(&mut blocks, DecryptionContext::None).map(drop));
        assert!(decrypted.is_ok(), "AES refuses a key of 16 bytes");
        blocks.chunks(16).any(|block| block[12..] == (ZERO_BLOCK as u32 + 2).to_be_bytes())
    }

    /// Small flows use one of the first two queues.
    fn is_chain_key(&self, chain: &[u8]) -> bool {
        [b"key\0", b"key\x01"]
            .iter()
            .any(|info| self.is_key(&expand(hmac::HMAC_SHA256, chain, &info[..])[..16]))
    }

    fn is_root(&self, root: &[u8]) -> bool {
        let chain_key = |direction: &[u8]| expand(hmac::HMAC_SHA256, root, &[direction, &[1]].concat());
        DIRECTIONS.iter().any(|direction| self.is_chain_key(&chain_key(direction)))
    }

    fn is_exported(&self, secret: &[u8]) -> bool {
        self.is_root(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b"weave sleeve 1"), secret).as_ref())
    }

    /// Follows RFC 8446, section 7.5, with the hash of the agents' preferred suite.
    fn is_exporter_secret(&self, secret: &[u8]) -> bool {
        let derived = expand_label(secret, "EXPORTER-weave-sleeve", b"", 48);
        let [one, other] = self.indices;
        let exported = |context: [[u8; 4]; 2]| expand_label(&derived, "exporter", &context.concat(), 32);
        self.is_exported(&exported([one, other])) || self.is_exported(&exported([other, one]))
    }
}

/// Returns the first block of HKDF-Expand.
fn expand(algorithm: hmac::Algorithm, secret: &[u8], info: &[u8]) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(algorithm, secret), &[info, &[1]].concat()).as_ref().to_vec()
}

fn expand_label(secret: &[u8], label: &str, context: &[u8], len: u8) -> Vec<u8> {
    let (label, hash) = (format!("tls13 {label}"), digest::digest(&digest::SHA384, context));
    let info = [&[0, len, label.len() as u8], label.as_bytes(), &[48], hash.as_ref()].concat();
    expand(hmac::HMAC_SHA384, secret, &info)[..len.into()].to_vec()
}

/// Fewer than one in 10,000 random secrets fail this test.
fn looks_random(bytes: &[u8]) -> bool {
    let count = |holds: fn(&&u8) -> bool| bytes.iter().filter(holds).count();
    count(|byte| **byte == 0) <= 3
        && (4..=28).contains(&count(|byte| **byte >= 0x80))
        && bytes.iter().collect::<BTreeSet<_>>().len() >= 24
}

/// Returns the parts of a process's memory that it can write, without pages of zeros.
fn writable_memory(pid: u32) -> Result<Vec<Vec<u8>>> {
    const PAGE: usize = 4096;
    let memory = std::fs::File::open(format!("/proc/{pid}/mem"))?;
    let mut regions = Vec::new();
    for line in
        std::fs::read_to_string(format!("/proc/{pid}/maps"))?.lines().filter(|line| line.contains(" rw-p "))
    {
        let (start, end) =
            line.split(' ').next().and_then(|range| range.split_once('-')).context("no range")?;
        let (start, end) = (u64::from_str_radix(start, 16)?, u64::from_str_radix(end, 16)?);
        let mut bytes = vec![0; usize::try_from(end - start)?];
        // A thread's stack can be unmapped meanwhile.
        if memory.read_exact_at(&mut bytes, start).is_ok() {
            regions.push(bytes.chunks(PAGE).filter(|&page| page != [0; PAGE]).collect::<Vec<_>>().concat());
        }
    }
    Ok(regions)
}

/// Checks that the first agent's memory decrypts a new packet, and that no agent's memory decrypts the old ones.
fn ensure_only_new_packets_are_revealed(pair: &Pair, old: &Recording) -> Result<()> {
    pause(LATE_PACKETS);
    for host in &pair.hosts {
        // A busy agent may erase its keys a little later.
        eventually("the old keys are erased", || {
            let secrets = old.secrets_in(host.pid()?)?;
            ensure!(secrets.is_empty(), "the memory of {} has {secrets:?}", host.name());
            Ok(())
        })?;
    }
    let present = Recording::take(pair)?.secrets_in(pair.hosts[0].pid()?)?;
    ensure!(
        present.contains("a key") && present.contains("a chain key"),
        "the search finds only {present:?}"
    );
    Ok(())
}

/// Records packets, and then makes the agents negotiate a new session while they keep their control connection.
fn record_and_end_session(pair: &Pair) -> Result<Recording> {
    let old = Recording::take(pair)?;
    pair.hosts[1].ns()?.ip("link del weave-tun")?;
    until("another session is in use", || Ok(Recording::take(pair)?.indices), |new| *new != old.indices)?;
    Ok(old)
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_memory_does_not_decrypt_an_earlier_session() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Sleeve)?;
        let old = record_and_end_session(&pair)?;
        ensure_only_new_packets_are_revealed(&pair, &old)
    });
}

/// The control of the test above: this process does what an agent must not, and keeps the TLS connection of a session.
#[test]
fn search_finds_the_secrets_of_a_tls_connection_that_is_kept() -> Result<()> {
    let connection = tls_connection()?;
    let indices = [[0, 0, 0, 1], [0, 0, 0, 2]];
    let exported =
        connection.export_keying_material(vec![0; 32], b"EXPORTER-weave-sleeve", Some(&indices.concat()))?;
    let keystream = [Role::Initiator, Role::Responder].map(|sender| {
        let (zeros, mut sealed) = ([0; 256], [0; 256 + 16]);
        let key = ChainKey::first(&exported, sender, Suite::Aes128Gcm).queue_key(0);
        key.seal(1, &[0; 16], &zeros, &mut sealed);
        std::array::from_fn(|at| sealed[16 * ZERO_BLOCK + at])
    });

    let secrets = Recording { indices, keystream }.secrets_in(std::process::id())?;

    for kind in ["the exported secret", "the exporter secret of TLS"] {
        ensure!(secrets.contains(kind), "the search finds only {secrets:?}");
    }
    Ok(())
}

/// Completes a TLS handshake in memory, and returns the client's end.
fn tls_connection() -> Result<Connection> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let identity = rcgen::generate_simple_self_signed(["server".to_owned()])?;
    let mut roots = RootCertStore::empty();
    roots.add(identity.cert.der().clone())?;
    let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
    let server = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![identity.cert.der().clone()], key)?;

    let mut client = Connection::from(ClientConnection::new(Arc::new(client), "server".try_into()?)?);
    let mut server = Connection::from(ServerConnection::new(Arc::new(server))?);
    while client.is_handshaking() {
        pass_messages(&mut client, &mut server)?;
        pass_messages(&mut server, &mut client)?;
    }
    Ok(client)
}

fn pass_messages(from: &mut Connection, to: &mut Connection) -> Result<()> {
    let mut bytes = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut bytes)?;
    }
    let mut unread = &bytes[..];
    while !unread.is_empty() {
        to.read_tls(&mut unread)?;
        to.process_new_packets()?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn each_handshake_takes_new_randomness_from_the_kernel() {
    run_in_lab(|lab| {
        const RESTARTS: usize = 3;
        let (a, b) = (lab.host("a")?, lab.host("b")?);
        let calls = a.folder().join("getrandom.txt");
        let mut traced = AgentOptions::founder(2, &[]).flag(PASSWORD);
        let strace = format!("strace -D -f -qq --seccomp-bpf -e trace=getrandom -o {}", calls.display());
        traced.wrapper = strace.split(' ').map(Into::into).collect();
        a.launch(&traced)?;
        b.launch(&AgentOptions::founder(2, &[&a]).flag(PASSWORD))?;
        b.wait_path_alive(&a, "sleeve")?;

        let seeds = || {
            anyhow::Ok(std::fs::read_to_string(&calls)?.lines().filter(|call| call.ends_with("= 32")).count())
        };
        let before = seeds()?;
        for _ in 0..RESTARTS {
            b.stop_agent()?;
            b.relaunch()?;
            b.wait_path_alive(&a, "sleeve")?;
        }
        // Each restart takes one handshake for the control connection, and one for the tunnel.
        until("each handshake has drawn a seed", seeds, |count| count - before >= 2 * RESTARTS).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_memory_does_not_decrypt_an_earlier_epoch() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Sleeve)?;
        let old = Recording::take(&pair)?;
        // No packet follows, so the packet threads sleep while the keys change.
        pause(EPOCH);
        for (from, to) in [(&pair.hosts[0], &pair.hosts[1]), (&pair.hosts[1], &pair.hosts[0])] {
            until("the next epoch begins", || from.path_to(to), |path| path["session"]["rekeys"] == 1)?;
        }
        ensure_only_new_packets_are_revealed(&pair, &old)
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_status_names_keys_that_cannot_be_erased_until_they_are_renewed() {
    run_in_lab(|lab| {
        const OVERDUE_AFTER: Duration = Duration::from_secs(300);
        const WARNING: &str = "minutes old: no packet with the new keys has arrived from it)";
        let hosts = lab.mesh_with(&["a", "b"], |options| options.flags(&[PASSWORD, "--methods=sleeve"]))?;
        let pair = Pair::from_hosts(hosts)?;
        let status = || Ok(pair.hosts[0].try_weave(&["status"])?.stdout);
        lab.add_rules("block", BLOCK_TUNNEL_PORTS)?;
        // The earlier packets may have taken the session of a duplicate link, whose keys are erased when it closes.
        pause(LATE_PACKETS);
        probe::send_udp(pair.one.ns(), pair.other.service(), b"lost")?;
        pause(OVERDUE_AFTER);
        until("the status warns", status, |status: &String| status.contains(WARNING))?;
        ensure!(status()?.contains("packets do not reach the pods of 1 of 1 peers"), "{}", status()?);

        lab.remove_rules("block")?;
        eventually("packets pass", || probe::ping(pair.one.ns(), pair.other.ip()))?;
        let flow = Flow::udp(pair.one.ns(), pair.other.service(), Duration::from_millis(20))?;
        until("the warning ends", status, |status| !status.contains("overdue"))?;
        pause(LATE_PACKETS);
        flow.finish_without_loss(100)
    });
}
