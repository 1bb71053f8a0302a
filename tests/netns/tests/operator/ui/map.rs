//! The map of workloads: first with the flows of real pods, then with invented clusters in the real agent's report.

use anyhow::{Result, ensure};
use weave_netns::browser::Browser;
use weave_netns::map::{Arrows, map_url};
use weave_netns::{Host, eventually, probe, run_in_lab};

use super::{INTERCEPT, IS_READABLE, ORIGIN, check_layout};

#[test]
#[ignore = "needs Chromium: make test-system"]
fn map_shows_real_flows_and_stays_readable_with_200_workloads() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["node1", "node2"], |options| options)?;
        let (web, db) = (hosts[0].pod("web")?, hosts[1].pod("db")?);
        let _server = db.serve()?;
        eventually("web reaches db", || probe::ask_tcp(web.ns(), db.service()))?;

        let mut page = open_map(&hosts[0])?;
        let port = format!("TCP {}", db.service().port());
        page.wait_text("#map", &["web", "db", &port])?;
        page.click("#map .row rect")?;
        page.wait_text("#detail", &["Allowed flow", "web", "db", &port, "node2"])?;
        page.press(&["Escape"])?;

        page.evaluate(include_str!("clusters.js"))?;
        page.evaluate(INTERCEPT)?;
        check_shop(&mut page)?;
        check_shapes(&mut page)?;
        check_height(&mut page)?;
        check_dns_and_probes(&mut page)?;
        check_folded_ends(&mut page)?;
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
    let url = map_url(host)?;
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
    Arrows { crossings: 1, ..Arrows::tidy(12) }.wait_drawn(page)?;
    page.click("#map-title")?;
    check_layout(page, "light")?;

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

/// Checks a chain that is wider than the window, a tree whose names are out of order, and cycles.
fn check_shapes(page: &mut Browser) -> Result<()> {
    show(page, "clusters.chain")?;
    Arrows::tidy(9).wait_drawn(page)?;
    page.wait_text("#map-help", &["Scroll"])?;
    page.wait_true(IS_READABLE)?;
    show(page, "clusters.tree")?;
    Arrows::tidy(14).wait_drawn(page)?;
    // Only the arrow from the database to itself turns around.
    show(page, "clusters.cycles")?;
    Arrows { leftward: 1, turning: 1, ..Arrows::tidy(4) }.wait_drawn(page)
}

/// Checks that 14 workloads fit the window: as they are, or folded if nearly each has its own namespace.
fn check_height(page: &mut Browser) -> Result<()> {
    for (cluster, titles) in [("projects", ["backup", "cache"]), ("branches", ["shop11", "From unknown"])] {
        show(page, &format!("clusters.{cluster}"))?;
        page.wait_true(&format!(
            "{titles:?}.every((name) => [...document.querySelectorAll('#map .title')].some((it) => it.textContent === name))"
        ))?;
        page.wait_true(
            "document.querySelector('#map').getBoundingClientRect().bottom + scrollY <= innerHeight + 8",
        )?;
        page.wait_true(IS_READABLE)?;
    }
    Ok(())
}

/// Checks that the switch hides allowed DNS and probes, but no denied query and no other connection of a node.
fn check_dns_and_probes(page: &mut Browser) -> Result<()> {
    show(page, "clusters.routine")?;
    page.wait_text("#unseen", &["Hidden: 2 flows", "NodePort"])?;
    Arrows::tidy(4).wait_drawn(page)?;
    page.wait_text("#map .row.denied", &["UDP 53"])?;
    page.wait_true("!document.querySelector('main').textContent.includes('TCP 8081')")?;
    page.click("#routine")?;
    page.wait_text("#map", &["TCP 8081", "UDP 53: allowed"])?;
    Arrows::tidy(6).wait_drawn(page)?;
    page.click("#routine")
}

/// Checks the names of ends that the log has folded, and that their cards look like stacks.
fn check_folded_ends(page: &mut Browser) -> Result<()> {
    show(page, "clusters.folded")?;
    page.wait_text(
        "#map",
        &["(outside hosts)", "<i>.example (many addresses)", "a.example, b.example", "(many)"],
    )?;
    page.wait_true("document.querySelectorAll('#map .outline + .outline').length === 3")?;
    Arrows::tidy(5).wait_drawn(page)
}

/// Checks a picture that cannot do without crossings.
fn check_dense_arrows(page: &mut Browser, max_leftward: usize, max_crossings: usize) -> Result<()> {
    let arrows = Arrows::measure(page)?;
    ensure!(arrows.count > 20 && arrows.turning == 0 && arrows.behind_cards == 0, "{arrows:?}");
    ensure!(arrows.leftward <= max_leftward && arrows.crossings <= max_crossings, "{arrows:?}");
    Ok(())
}

/// Checks that namespaces are folded, that a click opens one, and that `Find` reaches any workload.
fn check_large_cluster(page: &mut Browser) -> Result<()> {
    show(page, "clusters.large")?;
    page.wait_true("document.querySelector('#map').ariaLabel.startsWith('Map of 201 workloads')")?;
    page.wait_true("document.querySelectorAll('#map .card').length === 18")?;
    check_dense_arrows(page, 2, 12)?;
    page.click("#map-title")?;
    check_layout(page, "dark")?;
    page.update_screenshot("map-200.png", "dark")?;

    page.click("#map [data-group='namespace payments'] .title")?;
    page.wait_text("#map", &["gateway", "archive", "TCP 5432"])?;
    page.wait_true(IS_READABLE)?;
    check_dense_arrows(page, 0, 12)?;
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
    let change = "(report) => ({ ...report, gaps: [{ node: null, kind: 'incomplete' }], warnings: [`${report.flows.length} sent`] })";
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
