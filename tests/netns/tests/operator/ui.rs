//! The agent's web pages in a real browser. With `WEAVE_UPDATE_DOCS=1`, the tests write the screenshots in docs/images.

mod map;

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use weave_netns::browser::Browser;
use weave_netns::pair::PASSWORD;
use weave_netns::{Host, eventually, probe, run_in_lab};

const ORIGIN: &str = "http://127.0.0.1:6784/";

/// Passes each report through the function `changeReport` before the page receives it.
const INTERCEPT: &str = "{ const real = fetch;
    fetch = async (...request) => Response.json(changeReport(await (await real(...request)).json())); }";

/// True if the page fits the window's width, and all labels are inside their picture and do not overlap.
const IS_READABLE: &str = "document.documentElement.scrollWidth <= innerWidth &&
    [...document.querySelectorAll('svg[role=img]')].every((svg) => {
        const frame = svg.getBoundingClientRect();
        const labels = [...svg.querySelectorAll('text')].map((text) => text.getBoundingClientRect());
        const overlap = (a, b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
        return labels.every((a) => a.height >= 11 && a.left >= frame.left && a.right <= frame.right &&
            labels.every((b) => a === b || !overlap(a, b)));
    })";

#[test]
#[ignore = "needs Chromium: make test-system"]
fn page_follows_three_real_agents() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["node1", "node2", "node3"], |options| {
            options.range("10.32.0.0/27").flags(&[PASSWORD, "--trusted-subnets=172.30.0.0/24"])
        })?;
        let mut page = open(&hosts[0])?;
        page.wait_text("#map", &["node2", "node3", "fastdp", "unencrypted"])?;
        page.wait_text("#health", &["No problems"])?;
        let status = hosts[0].weave(&["status"])?;
        ensure!(status.contains("except to and from the trusted peers node"), "{status}");
        check_keyboard(&mut page)?;

        let owners = [0, 0, 1, 1, 1, 1, 1, 1, 2, 2, 2].into_iter().enumerate();
        let pods: Vec<_> =
            owners.map(|(pod, host)| hosts[host].pod(&format!("pod{pod}"))).collect::<Result<_>>()?;
        eventually("a pod of node3 reaches node1", || probe::ping(pods[8].ns(), pods[0].address()))?;
        hosts[2].ns()?.nft(
            "table inet block { chain input { type filter hook input priority -10; udp dport 6784 drop; }; }",
        )?;
        page.wait_text("#map .slow", &["node3", "sleeve"])?;
        page.wait_text("#trouble", &["slower path", "node3"])?;
        page.wait_text("#containers", &["lab", "pod0", "node1"])?;
        page.wait_text("#containers-help", &["only this node"])?;
        let printed = hosts[0].weave(&["ui"])?;
        let key = printed.lines().find_map(|line| line.split_once("#key=")).context("no key")?.1;
        page.evaluate(&format!("sessionStorage.accessKey = '{key}'"))?;
        page.wait_text("#containers", &["pod2", "node2", "pod10", "node3"])?;
        // The focus stays on node3, whose row has moved to the top.
        page.wait_text("#peers tr:first-child :focus", &["node3"])?;
        page.press(&["Enter"])?;
        page.wait_text("#detail", &["Unused paths", "fastdp: ", "relay node2: "])?;
        page.wait_true("/Received[1-9]/.test(document.querySelector('#detail').textContent)")?;
        check_accessibility_tree(&mut page)?;
        check_layout(&mut page, "light")?;

        page.click("#map .fast rect")?;
        page.wait_text("#detail h2", &["node2"])?;
        hosts[2].stop_agent()?;
        page.wait_text("#map .down", &["node3", "unreachable"])?;
        hosts[0].stop_agent()?;
        page.wait_text("#health", &["The agent does not answer"])?;
        hosts[0].relaunch()?;
        page.wait_text("body:not(.stale) #health", &["warning"])?;

        let requests = page.requests();
        ensure!(!requests.is_empty() && requests.iter().all(|url| url.starts_with(ORIGIN)), "{requests:?}");
        Ok(())
    });
}

/// Also writes the picture in README.md, which shows the recommended mesh.
#[test]
#[ignore = "needs Chromium: make test-system"]
fn page_of_the_admin_node_shows_problems_of_members_without_the_key() {
    run_in_lab(|lab| {
        let [hub, office, shop] = lab.locked_mesh(["hub", "office", "shop"], &[])?;
        let _pods = [hub.pod("web")?, hub.pod("api")?, office.pod("db")?, shop.pod("till")?];
        lab.cut(&[&office], &[&shop])?;
        eventually("the members warn", || {
            let listed = hub.try_weave(&["nodes"])?.output();
            ensure!(listed.contains("slower path"), "{listed}");
            Ok(())
        })?;

        let mut page = open(&hub)?;
        // The first report is drawn before the other nodes have answered.
        ensure!(page.evaluate("document.querySelector('#health').className")? != "good", "the page is green");
        page.wait_text("#trouble", &["office", "shop", "slow path"])?;

        let printed = hub.weave(&["ui"])?;
        let key = printed.lines().find_map(|line| line.split_once("#key=")).context("no key")?.1;
        page.evaluate(&format!("sessionStorage.accessKey = '{key}'"))?;
        page.wait_text("#trouble", &["relayed by hub"])?;
        page.wait_text("#containers", &["web", "db", "till"])?;
        page.wait_text("#map", &["sleeve", "encrypted"])?;
        page.update_screenshot("ui.png", "light")
    });
}

#[test]
#[ignore = "needs Chromium: make test-system"]
fn page_shows_ipv6_addresses_and_the_admission_of_members() {
    run_in_lab(|lab| {
        let hosts =
            lab.mesh_with(&["node1"], |options| options.flags(&[PASSWORD, "--ipv6-prefix=fd00:6::/64"]))?;
        let mut page = open(&hosts[0])?;
        page.wait_text("#detail", &["fd00:6::a20:1", "fd00:6::a20:0/108"])?;

        hosts[0].weave(&["lock", "--yes"])?;
        page.wait_text("#detail", &["yes, the admin node", "Admitted20", "when the mesh was locked"])?;
        page.wait_text("#peers", &["weave invite"])?;
        page.evaluate(
            "changeReport = (report) => {
                const absent = { name: '7a:3f:00:00:00:02', nickname: '<b>shop</b>', admitted_at: 0, invitation: '5e1f09c2' };
                report.membership.members.push(absent);
                return report;
            }",
        )?;
        page.evaluate(INTERCEPT)?;
        page.wait_text("#peers", &["<b>shop</b>", "unreachable"])?;
        page.click("#peers button")?;
        page.wait_text("#detail", &["<b>shop</b>", "1970-01-01 00:00:00 UTC", "5e1f09c2"])
    });
}

#[test]
#[ignore = "needs Chromium: make test-system"]
fn page_shows_packet_loss_next_to_the_round_trip() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["node1", "node2", "node3", "node4"], |options| options.flag(PASSWORD))?;
        let mut page = open(&hosts[0])?;
        // A real figure needs a minute of traffic.
        page.evaluate(
            "changeReport = (report) => {
                const losses = {
                    node2: { probes: 250, lost: 50, sustained: true },
                    node3: { probes: 250, lost: 1, sustained: false },
                };
                for (const { nickname, method } of report.router.peers) if (method) method.loss = losses[nickname];
                return report;
            }",
        )?;
        page.evaluate(INTERCEPT)?;
        page.wait_true(
            "[...document.querySelector('#peers').parentElement.rows]
                .map((row) => `${row.cells[0].textContent}=${row.cells[4]?.textContent}`).sort().join() ===
                'Peer=Loss,node2=20 %,node3=<1 %,node4='",
        )?;
        page.wait_text("#peers td.warning", &["20 %"])?;
        page.wait_text("#map .warning", &["sleeve · 20 % loss"])?;
        for width in [375, 500, 1360] {
            page.emulate(width, 900, "light")?;
            page.wait_true(IS_READABLE)?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs Chromium: make test-system STAGE=long"]
fn long_report_enlarged_to_300_peers_stays_readable() {
    run_in_lab(|lab| {
        let hosts =
            lab.mesh_with(&["node1", "node2"], |options| options.range("10.32.0.0/16").flag(PASSWORD))?;
        let mut page = open_enlarged(&hosts, 300)?;
        page.wait_true("document.querySelectorAll('#map [data-peer]').length === 299")?;
        page.wait_text("#peers tr", &["ams-77", "unreachable"])?;
        page.wait_text("#legend", &["291 direct", "4 fallback", "2 relayed", "2 unreachable"])?;
        check_layout(&mut page, "dark")?;
        page.update_screenshot("ui-300.png", "dark")?;

        page.press(&["Tab", "Tab", "Tab", "Tab", "c", "-", "2", "3", "8", "Tab", "Enter"])?;
        page.wait_true("document.querySelectorAll('#peers tr').length === 1")?;
        page.wait_text("#detail", &["nyc-238", "via nyc-250"])?;
        check_drops(&mut page)
    });
}

#[test]
#[ignore = "needs Chromium: make test-system STAGE=long"]
fn long_page_of_5000_peers_draws_those_in_trouble_and_finds_the_others() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["node1", "node2"], |options| options.flag(PASSWORD))?;
        let mut page = open_enlarged(&hosts, 5000)?;
        page.wait_true("document.querySelectorAll('#map [data-peer]').length === 300")?;
        page.wait_text("#peers tr", &["ams-77", "unreachable"])?;
        page.wait_text("#legend", &["991 direct", "4 fallback", "2 relayed", "2 unreachable"])?;
        page.wait_true(IS_READABLE)?;
        page.press(&["Tab", "Tab", "Tab", "Tab", "c", "-", "4", "9", "9", "9", "Tab", "Enter"])?;
        page.wait_text("#detail", &["nyc-4999"])
    });
}

/// Opens the first node's page, and gives it reports with so many peers.
fn open_enlarged(hosts: &[Arc<Host>], peers: usize) -> Result<Browser> {
    hosts[0].wait_path_alive(&hosts[1], "sleeve")?;
    let mut page = open(&hosts[0])?;
    page.evaluate(&format!("{{ const PEERS = {peers};\n{} }}", include_str!("ui/enlarge.js")))?;
    page.evaluate(INTERCEPT)?;
    Ok(page)
}

/// Opens the page that `weave ui` names.
pub(crate) fn open(host: &Host) -> Result<Browser> {
    let (url, output) = (format!("{ORIGIN}ui"), host.weave(&["ui"])?);
    ensure!(output.starts_with(&format!("Open {url} ")), "{output}");
    let mut page = Browser::open(host, &url)?;
    page.emulate(1360, 900, "light")?;
    page.wait_text("#node", &[host.name()])?;
    Ok(page)
}

/// Opens and closes the details of node3, and leaves the focus on its row.
fn check_keyboard(page: &mut Browser) -> Result<()> {
    page.press(&["Tab", "Tab", "Tab", "Tab", "Tab"])?;
    page.wait_text("#peers :focus", &["node2"])?;
    page.press(&["ArrowDown", "Enter"])?;
    page.wait_text("#detail:focus h2", &["node3"])?;
    page.press(&["Escape"])?;
    page.wait_text("#detail h2", &["this node"])?;
    page.wait_text("#peers :focus", &["node3"])
}

fn check_accessibility_tree(page: &mut Browser) -> Result<()> {
    let tree = page.accessibility_tree()?;
    for start in [
        "status: ",
        "image: Paths from node1",
        "cell: pod0",
        "searchbox: Find",
        "rowheader: node3",
        "cell: fallback",
        "cell: sleeve, encrypted",
        "region: node3",
        "heading: Dropped packets",
    ] {
        ensure!(tree.iter().any(|node| node.starts_with(start)), "{start:?} is missing in {tree:#?}");
    }
    for unnamed in ["button: ", "image: ", "table: ", "checkbox: "] {
        ensure!(!tree.iter().any(|node| node == unnamed), "{unnamed:?} has no name in {tree:#?}");
    }
    Ok(())
}

/// Checks the page on a phone and on a desktop.
fn check_layout(page: &mut Browser, scheme: &str) -> Result<()> {
    for width in [375, 1360] {
        page.emulate(width, 900, scheme)?;
        page.wait_true(IS_READABLE)?;
    }
    let is_dark = page.evaluate("getComputedStyle(document.body).backgroundColor.match(/\\d+/)[0] < 128")?;
    ensure!(is_dark == (scheme == "dark"), "the background is not {scheme}");
    Ok(())
}

/// Raises every counter of the real agent. The page must explain each, and show an unknown reason as plain text.
fn check_drops(page: &mut Browser) -> Result<()> {
    page.evaluate(
        "changeReport = (report) => {
            for (const { drops } of [report.node, report.tunnels]) for (const reason in drops) drops[reason] += 5;
            report.node.drops['<b>new</b>'] = 1;
            return report;
        }",
    )?;
    page.wait_text("#drops", &["forged_address", "relay loop", "<b>new</b>"])?;
    page.wait_true("document.querySelectorAll('#drops .cause:empty').length === 1")?;
    let marked = page
        .evaluate("[...document.querySelectorAll('#drops .warning th')].map((th) => th.innerText)")?
        .to_string();
    ensure!(marked.contains("forged_address") && !marked.contains("unknown session"), "{marked}");
    Ok(())
}
