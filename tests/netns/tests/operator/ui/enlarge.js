// Runs in the page. Enlarges each report of the real agent to `PEERS` peers at three sites, some of them in trouble.
{
  const SHARE = 218;
  const SITES = [["ams", 7000], ["fra", 250], ["nyc", 60000]];
  const [SLOW, RELAYED, DOWN] = [[31, 32, 33, 164], [238, 275], [77, 210]];

  const hex = (byte) => byte.toString(16).padStart(2, "0");
  const nameOf = (index) => `02:00:00:00:${hex(index >> 8)}:${hex(index & 255)}`;
  /** Returns a fraction that looks random and is the same in each run. */
  const scatter = (index) => Math.abs(Math.sin(index) * 1e4) % 1;

  const copyPeer = (model, index) => {
    const [site, roundTrip] = SITES[Math.floor(index / PEERS * SITES.length)];
    const method = { ...model.method, rejected: [], round_trip_us: Math.round(roundTrip * 3 ** scatter(index)) };
    if (SLOW.includes(index)) Object.assign(method, { name: "quic", blocked: ["sleeve"] });
    if (RELAYED.includes(index)) Object.assign(method, { name: "relay", by: "sleeve", via: nameOf(250) });
    const links = Array.from({ length: 30 }, (_, at) => ({ ...model.links[0], peer: nameOf(1 + at * 10) }));
    return { ...model, name: nameOf(index), nickname: `${site}-${index}`, method, links };
  };

  const enlarge = (report) => {
    const [own, model] = report.router.peers;
    report.router.peers = [{ ...own, links: copyPeer(model, 0).links }];
    report.ipam.shares = [{ ...report.ipam.shares[0], addresses: SHARE, active: 1, free: SHARE - 1 }];
    for (let index = 1; index < PEERS; index++) {
      const peer = copyPeer(model, index);
      const reachable = !DOWN.includes(index);
      const free = reachable ? Math.round(SHARE * (.5 + .25 * Math.sin(index / 17) + .2 * scatter(index))) : null;
      // After a minute, the agent lists an unreachable peer only as the owner of a share.
      if (reachable) report.router.peers.push(peer);
      report.ipam.shares.push({ peer: peer.name, nickname: peer.nickname, addresses: SHARE, free, reachable });
    }
    report.problems = [
      { severity: "warning", summary: "2 of 299 peers unreachable", detail: "ams-77, nyc-210" },
      { severity: "warning", summary: "packets to 6 of 299 peers take a slower path" },
    ];
    return report;
  };
  globalThis.changeReport = enlarge;
}
