//! What the flow log costs connections, streams and packets.

use anyhow::Result;
use weave_netns::Lab;
use weave_netns::settings::Settings;

use crate::dataplane::Measurement::{Connections, Tcp1, Udp};
use crate::dataplane::{WeaveNetwork, take_turns};
use crate::rows::{Goal, Row};

/// The part of the new connections per second that must remain.
const MIN_CONNECTION_RATIO: f64 = 0.95;

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let with = WeaveNetwork::set_up(&lab)?;
    let without = WeaveNetwork::with(&lab, "off", |agent| agent.flag("--flow-log=false"))?;
    let mut rows = Vec::new();
    for (measurement, min_ratio) in [(Connections, MIN_CONNECTION_RATIO), (Tcp1, 1.0), (Udp, 1.0)] {
        let (name, unit, _) = measurement.rows()[0];
        let values = &take_turns(measurement, &[with.path(), without.path()], &[], rounds)?[0];
        rows.push(Row::paired(
            &format!("flow_log_{name}"),
            unit,
            Goal::AtLeast(min_ratio),
            &values[0],
            &values[1],
        ));
    }
    Ok(rows)
}
