//! Carries out the [tests of offloads](super::offload_test), and reports their results.
//!
//! A test sends *rounds* of probes: some that need the NIC's offloads, and a *control* that needs none. The
//! probes of a round share a nonce, and each has its number in the field `len`.

use std::net::IpAddr;
use std::ops::Range;
use std::path::PathBuf;
use std::{fs, io};

use weave_kernel::names::{VXLAN, VXLAN6};
use weave_node::net::mtu::output_device;
use weave_node::net::offload::OffloadSwitch;
use weave_paths::Method;
use weave_proto::PeerName;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_sleeve::header::OVERHEAD;
use weave_state_files::run_dir::NO_UDP_OFFLOAD;

use super::Driver;
use super::offload_test::{CHECKSUMMED, CONTROL, OffloadAction, SEGMENT_LEN, SEGMENTED, TestedPath};
use super::probe_packet::{PROBE_LEN, ProbePacket};
use crate::sleeve::Egress;

/// By so many bytes the control is shorter than the other probes in QUIC. That leaves room for an
/// acknowledgement in its packet.
const QUIC_CONTROL_MARGIN: usize = 64;

/// The changes that the tests have caused.
pub(super) struct OffloadFixes {
    notes: Notes,
    vxlan: OffloadSwitch,
    /// The file that keeps UDP segmentation off through a restart.
    udp_file: PathBuf,
    reported_failure: Option<TestedPath>,
}

impl OffloadFixes {
    /// Returns the description of the NIC for which an earlier agent has turned UDP segmentation off.
    fn saved_udp_fault(&self) -> Option<String> {
        match fs::read_to_string(&self.udp_file) {
            Ok(nic) => Some(nic),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                // If there is a fault, the next test finds it again.
                tracing::warn!(%error, "cannot read whether UDP segmentation was off");
                None
            }
        }
    }

    fn save_udp_fault(&self, nic: &str) {
        if let Err(error) = fs::write(&self.udp_file, nic) {
            // The next agent then finds the fault by its own test.
            tracing::warn!(%error, "cannot save that UDP segmentation is off");
        }
    }

    fn forget_udp_fault(&self) {
        if let Err(error) = fs::remove_file(&self.udp_file)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot save that UDP segmentation is on again");
        }
    }
}

impl Driver {
    /// Restores the changes of an earlier agent. Needs a tokio runtime.
    pub(super) fn start_offload_fixes(&mut self, notes: &Notes) -> OffloadFixes {
        let fixes = OffloadFixes {
            notes: notes.clone(),
            vxlan: OffloadSwitch::start(notes.clone()),
            udp_file: self.settings.run_dir.join(NO_UDP_OFFLOAD),
            reported_failure: None,
        };
        if let Some(nic) = fixes.saved_udp_fault() {
            self.turn_udp_offload_off(&nic, &fixes);
        }
        fixes
    }

    pub(super) fn run_offload_actions(&mut self, fixes: &mut OffloadFixes) {
        while let Some((path, action)) = self.offload_tests.poll_action() {
            if path.method == Method::FastDp {
                self.run_vxlan_action(path.peer, action, fixes);
            } else {
                self.run_udp_action(path, action, fixes);
            }
        }

        self.report_damaging_path(fixes);
    }

    /// Sets or clears the warning about a path that damages packets even without offloads.
    fn report_damaging_path(&self, fixes: &mut OffloadFixes) {
        let failure = self.offload_tests.failed().first().copied();
        if failure != fixes.reported_failure {
            fixes.reported_failure = failure;
            let warning = failure.map(|TestedPath { peer, method }| {
                format!(
                    "{method} to {peer} passes probes, but damages or drops data even without offloads, so the agent prefers another \
                     transport: check the NICs of both nodes, and firewalls between them that inspect tunnels"
                )
            });
            fixes.notes.set(ProblemKind::DamagingPath, warning);
        }
    }

    fn run_vxlan_action(&mut self, peer: PeerName, action: OffloadAction, fixes: &OffloadFixes) {
        let underlay = self.table.vteps.iter().find(|vtep| vtep.peer == peer).map(|vtep| vtep.underlay);
        match (action, underlay) {
            (OffloadAction::SendRound { nonce }, Some(underlay)) => {
                if let Err(error) = self.send_vxlan_round(peer, underlay, nonce) {
                    tracing::debug!(%peer, %error, "cannot test the offloads");
                }
            }
            (OffloadAction::TurnOff, Some(underlay)) => {
                let device = if underlay.is_ipv4() { VXLAN } else { VXLAN6 };
                fixes.vxlan.turn_off(device, describe_nic(Some(underlay)));
            }
            (OffloadAction::Revert, _) => fixes.vxlan.revert(),
            // The peer has lost its VTEP during the test.
            (OffloadAction::SendRound { .. } | OffloadAction::TurnOff, None) => {}
        }
    }

    /// Sends a round, and stops at the first error. The control goes last: if it were answered while another
    /// probe was never sent, the NIC would look faulty.
    fn send_vxlan_round(&mut self, peer: PeerName, underlay: IpAddr, nonce: u64) -> io::Result<()> {
        let prober = self.probers.towards(underlay);
        prober.send_in_tcp(peer, &requests(nonce, CHECKSUMMED))?;
        prober.send_in_tcp(peer, &requests(nonce, SEGMENTED))?;
        prober.send(peer, ProbePacket::request(nonce, CONTROL), SEGMENT_LEN)
    }

    fn run_udp_action(&mut self, path: TestedPath, action: OffloadAction, fixes: &OffloadFixes) {
        match action {
            OffloadAction::SendRound { nonce } if path.method == Method::Quic => {
                self.send_quic_round(path.peer, nonce);
            }
            OffloadAction::SendRound { nonce } => self.send_udp_round(path.peer, nonce),
            OffloadAction::TurnOff => {
                let nic = describe_nic(self.table.route(path.peer).and_then(|route| route.underlay));
                fixes.save_udp_fault(&nic);
                self.turn_udp_offload_off(&nic, fixes);
            }
            OffloadAction::Revert => self.revert_udp_offload(fixes),
        }
    }

    fn send_udp_round(&self, peer: PeerName, nonce: u64) {
        let Ok(tunnel) = &self.tunnel else { return };
        let Some((session, _)) = self.sessions.session_for(peer) else { return };
        for numbers in [CHECKSUMMED, SEGMENTED, CONTROL..CONTROL + 1] {
            tunnel.engine.probe_in_batch(session, &requests(nonce, numbers), SEGMENT_LEN + OVERHEAD);
        }
    }

    /// quinn sends consecutive packets of one length as a batch. So each probe is too long to share a packet
    /// with another. The control goes first and is a little shorter, which keeps it out of the batch.
    fn send_quic_round(&self, peer: PeerName, nonce: u64) {
        let Some((session, _)) = self.sessions.session_for(peer) else { return };
        let Some(quic) = self.quic_connection(peer) else { return };
        // More than half of a packet, with room to spare if the MTU shrinks.
        let len = quic.max_datagram() * 2 / 3;
        let egress = Egress::Quic(quic.clone());

        let control = ProbePacket::request(nonce, CONTROL);
        self.send_in_session(session, &egress, control, len.saturating_sub(QUIC_CONTROL_MARGIN));
        for number in CHECKSUMMED.chain(SEGMENTED) {
            self.send_in_session(session, &egress, ProbePacket::request(nonce, number), len);
        }
    }

    fn turn_udp_offload_off(&mut self, nic: &str, fixes: &OffloadFixes) {
        self.udp_turn_offs += 1;
        self.apply_udp_offload();
        let warning = format!(
            "{nic} damages UDP packets that it segments, so the agent sends encrypted packets one by one, which costs \
             throughput: upgrade the NIC's driver or firmware, then remove {} and restart the agent",
            fixes.udp_file.display()
        );
        fixes.notes.set(ProblemKind::UdpOffload, Some(warning));
    }

    /// Undoes one [`Self::turn_udp_offload_off`]. UDP segmentation stays off while another test needs that.
    fn revert_udp_offload(&mut self, fixes: &OffloadFixes) {
        self.udp_turn_offs = self.udp_turn_offs.saturating_sub(1);
        if self.udp_turn_offs == 0 {
            fixes.forget_udp_fault();
            self.apply_udp_offload();
            fixes.notes.set(ProblemKind::UdpOffload, None);
        }
    }

    /// Makes all sockets use UDP segmentation, unless a test has turned it off.
    pub(super) fn apply_udp_offload(&self) {
        let uses_gso = self.udp_turn_offs == 0;
        if let Ok(tunnel) = &self.tunnel {
            tunnel.engine.set_gso(uses_gso);
        }
        if let Some(quic) = &self.quic {
            quic.dialer.set_gso(uses_gso);
        }
    }
}

fn requests(nonce: u64, numbers: Range<u32>) -> Vec<[u8; PROBE_LEN]> {
    numbers.map(|number| ProbePacket::request(nonce, number).to_bytes()).collect()
}

/// Names the NIC towards an address, as warnings show it.
fn describe_nic(underlay: Option<IpAddr>) -> String {
    match underlay.and_then(output_device) {
        Some(name) => format!("the NIC {name}"),
        None => "a NIC".to_owned(),
    }
}
