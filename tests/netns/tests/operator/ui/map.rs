//! The map of workloads: first with the flows of real pods, then with invented clusters in the real agent's report.

use anyhow::{Context as _, Result, ensure};
use weave_netns::browser::Browser;
use weave_netns::{Host, eventually, probe, run_in_lab};

use super::{INTERCEPT, IS_READABLE, ORIGIN, TIMEOUT, check_layout};

/// True if there are arrows, and no drawn one passes behind a card.
const ARROWS_AVOID_CARDS: &str = "{
    const boxes = [...document.querySelectorAll('.card')].map((card) => card.querySelector('.outline').getBoundingClientRect());
    const lines = [...document.querySelectorAll('#map > .arrow .line')];
    const points = lines.flatMap((line) => Array.from({ length: 20 }, (_, at) =>
        line.getPointAtLength(line.getTotalLength() * (at + 1) / 20).matrixTransform(line.getScreenCTM())));
    const isInside = ({ x, y }, box) => x > box.left && x < box.right - 5 && y > box.top && y < box.bottom;
    lines.length > 0 && !points.some((point) => boxes.some((box) => isInside(point, box))) }";

#[test]
fn map_shows_real_flows_and_stays_readable_with_200_workloads() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["node1", "node2"], |options| options)?;
        let (web, db) = (hosts[0].pod("web")?, hosts[1].pod("db")?);
        let _server = db.serve()?;
        eventually(TIMEOUT, "web reaches db", || probe::ask_tcp(web.ns(), db.service()))?;

        let mut page = open_map(&hosts[0])?;
        let port = format!("TCP {}", db.service().port());
        page.wait_text("#map", &["web", "db", &port])?;
        page.click("#map .row rect")?;
        page.wait_text("#detail", &["Allowed flow", "web", "db", &port, "node2"])?;
        page.press(&["Escape"])?;

        page.evaluate(include_str!("clusters.js"))?;
        page.evaluate(INTERCEPT)?;
        check_shop(&mut page)?;
        check_large_cluster(&mut page)?;
        check_hostile_names(&mut page)?;
        check_filters_of_a_full_report(&mut page)?;

        hosts[1].stop_agent()?;
        show(&mut page, "(report) => report")?;
        page.wait_text("#trouble", &["What the map leaves out", "node2"])?;

        let requests = page.requests();
        ensure!(requests.iter().all(|url| url.starts_with(ORIGIN)), "{requests:?}");
        ensure!(requests.iter().any(|url| url.ends_with("flows?since=86400")), "{requests:?}");
        Ok(())
    });
}

/// Opens the map without the key, which shows no flows, and then at the address that `weave ui` prints.
fn open_map(host: &Host) -> Result<Browser> {
    let output = host.weave(&["ui"])?;
    let url = output.split_whitespace().find(|word| word.contains("#key=")).context("no key is printed")?;
    let mut page = Browser::open(host, &format!("{ORIGIN}ui/map"))?;
    page.emulate(1360, 900, "light")?;
    page.wait_text("#trouble", &["needs an access key", "weave ui"])?;
    page.evaluate(&format!("location = {url:?}"))?;
    page.wait_text("#node", &["flow log of 2 nodes"])?;
    page.wait_true("location.hash === ''")?;
    Ok(page)
}

/// Chooses the last day as the time. The page then loads a report, which passes through the function `change`.
fn show(page: &mut Browser, change: &str) -> Result<()> {
    let script = format!(
        "changeReport = {change};
        document.querySelector('#since').value = 86400;
        document.querySelector('#since').dispatchEvent(new Event('change'))"
    );
    page.evaluate(&script).map(drop)
}

/// Checks the picture of a few workloads, and that the mouse and the keyboard lead to a policy.
fn check_shop(page: &mut Browser) -> Result<()> {
    show(page, "clusters.shop")?;
    page.wait_text("#health", &["2 denied flows"])?;
    page.wait_true("document.querySelectorAll('#map .card').length === 10")?;
    page.wait_true("document.querySelectorAll('#map .row.denied .cross').length === 2")?;
    page.wait_true(
        "getComputedStyle(document.querySelector('.arrow.denied .line')).strokeDasharray !== 'none'",
    )?;
    page.wait_true(ARROWS_AVOID_CARDS)?;
    page.click("#map-title")?;
    check_layout(page, "light", "map.png")?;

    page.click("#map .card[data-id*=postgres] .row.denied rect")?;
    page.wait_text("#detail", &["Denied flow", "weave policy why shop/web data/postgres 5432"])?;
    page.click("#detail li button")?;
    page.wait_text("#detail", &["kubectl -n data get networkpolicy postgres -o yaml"])?;

    page.press(&["Escape", "Home", "Enter"])?;
    page.wait_text("#detail:focus", &["Denied flow", "monitoring/prometheus", "TCP 9121"])?;
    page.press(&["Tab", "Tab", "Tab", "Enter"])?;
    page.wait_text("#detail:focus h2", &["NetworkPolicy data/redis"])?;
    page.press(&["Escape"])?;
    let tree = page.accessibility_tree()?;
    for start in ["image: Map of 10 workloads", "combobox: Time", "rowheader: shop/web", "cell: denied"] {
        ensure!(tree.iter().any(|node| node.starts_with(start)), "{start:?} is missing in {tree:#?}");
    }
    Ok(())
}

/// Checks that namespaces are folded, that a click opens one, and that `Find` reaches any workload.
fn check_large_cluster(page: &mut Browser) -> Result<()> {
    show(page, "clusters.large")?;
    page.wait_true("document.querySelector('#map').ariaLabel.startsWith('Map of 202 workloads')")?;
    page.wait_true("document.querySelectorAll('#map .card').length === 19")?;
    page.wait_true(ARROWS_AVOID_CARDS)?;
    page.click("#map-title")?;
    check_layout(page, "dark", "map-200.png")?;

    page.click("#map [data-group='namespace payments'] .title")?;
    page.wait_text("#map", &["gateway", "archive", "TCP 5432", "coredns"])?;
    page.wait_true(IS_READABLE)?;
    page.wait_true(ARROWS_AVOID_CARDS)?;
    page.click("#all")?;
    page.press(&["Tab", "n", "o", "-", "m"])?;
    page.wait_text("#map", &["worker", "198.51.100.20", "TCP 25"])?;
    for (search, part, expected) in [
        ("Wroker", "#empty", "Did you mean worker?"),
        ("WORKER., smtp://198.51.100.20/ 25/tcp", "#flows", "TCP 25"),
    ] {
        page.evaluate(&format!("document.querySelector('#find').value = '{search}'"))?;
        page.evaluate("document.querySelector('#find').dispatchEvent(new Event('input'))")?;
        page.wait_text(part, &[expected])?;
    }
    page.evaluate("document.querySelector('#find').value = ''").map(drop)
}

/// Checks that the agent applies the filters once a report has had no room for all flows.
fn check_filters_of_a_full_report(page: &mut Browser) -> Result<()> {
    let change =
        "(report) => ({ ...report, gaps: [{ node: null }], warnings: [`${report.flows.length} sent`] })";
    show(page, change)?;
    page.wait_true("/[1-9]\\d* sent/.test(document.querySelector('#trouble').textContent)")?;
    page.click("#denied")?;
    page.wait_true("document.querySelector('#trouble li').textContent === '0 sent'")
}

/// Checks that markup stays text, that a long name fits its card, and that a command quotes a name.
fn check_hostile_names(page: &mut Browser) -> Result<()> {
    let flow = r"['<b>/<img src=x>', 'a/\u202e' + 'W'.repeat(300), 80, 'NetworkPolicy a/$(id)']";
    show(page, &format!("clusters.from([{flow}])"))?;
    page.wait_text("#flows", &["<b>/<img src=x>", "a/\u{fffd}WWW"])?;
    page.wait_true(IS_READABLE)?;
    page.click("#detail li button")?;
    page.wait_text("#detail", &["get networkpolicy '$(id)'", "<img src=x>"])?;
    page.wait_true("document.querySelector('img') === null")
}
