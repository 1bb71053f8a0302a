//! Carries out what the [tests of offloads](super::offload_test) decide: turns faulty offloads off or on
//! again, and warns the operator. [`super::offload_rounds`] sends the probes of the tests.
//!
//! VXLAN has its offloads on its device. Encrypted tunnels have UDP segmentation on their sockets, which end
//! with the agent. So a file in the run directory tells the next agent that segmentation must stay off.

use std::net::IpAddr;
use std::path::PathBuf;
use std::{fs, io};

use weave_kernel::names::{VXLAN, VXLAN6};
use weave_node::net::mtu::output_device;
use weave_node::net::offload::OffloadSwitch;
use weave_paths::Method;
use weave_proto::PeerName;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_state_files::run_dir::NO_UDP_OFFLOAD;

use super::Driver;
use super::offload_test::{OffloadAction, TestedPath};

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
            (OffloadAction::TurnOff, Some(underlay)) => fixes.vxlan.begin_trial(vxlan_device(underlay)),
            (OffloadAction::BlameNic, Some(underlay)) => {
                fixes.vxlan.turn_off(vxlan_device(underlay), describe_nic(Some(underlay)));
            }
            (OffloadAction::Revert, _) => fixes.vxlan.end_trial(),
            // The peer has lost its VTEP during the test.
            (OffloadAction::SendRound { .. } | OffloadAction::TurnOff | OffloadAction::BlameNic, None) => {}
        }
    }

    fn run_udp_action(&mut self, path: TestedPath, action: OffloadAction, fixes: &OffloadFixes) {
        match action {
            OffloadAction::SendRound { nonce } if path.method == Method::Quic => {
                self.send_quic_round(path.peer, nonce);
            }
            OffloadAction::SendRound { nonce } => self.send_udp_round(path.peer, nonce),
            OffloadAction::TurnOff => {
                self.udp_turn_offs += 1;
                self.apply_udp_offload();
            }
            OffloadAction::BlameNic => {
                let nic = describe_nic(self.table.route(path.peer).and_then(|route| route.underlay));
                fixes.save_udp_fault(&nic);
                self.turn_udp_offload_off(&nic, fixes);
            }
            // UDP segmentation stays off if an earlier test has blamed a NIC.
            OffloadAction::Revert => {
                self.udp_turn_offs = self.udp_turn_offs.saturating_sub(1);
                self.apply_udp_offload();
            }
        }
    }

    /// Turns UDP segmentation off on all sockets, and warns about the NIC that `nic` describes.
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

const fn vxlan_device(underlay: IpAddr) -> &'static str {
    if underlay.is_ipv4() { VXLAN } else { VXLAN6 }
}

/// Names the NIC towards an address, as warnings show it.
fn describe_nic(underlay: Option<IpAddr>) -> String {
    match underlay.and_then(output_device) {
        Some(name) => format!("the NIC {name}"),
        None => "a NIC".to_owned(),
    }
}
