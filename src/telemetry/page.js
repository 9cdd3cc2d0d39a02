const $ = id => document.getElementById(id);
const bytes = n => {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let i = 0;
  while (n >= 1024 && i < units.length - 1) { n /= 1024; i++; }
  return n.toFixed(i ? 1 : 0) + " " + units[i];
};
const cell = (text, kind) => {
  const td = document.createElement("td");
  td.textContent = text;
  if (kind) td.className = kind;
  return td;
};
const row = node => {
  const tr = document.createElement("tr");
  const kind = node.in_step ? "ok" : node.answering && !node.quarantined && !node.failing ? "behind" : "bad";
  const lag = !node.answering
    ? (node.seen_ms_ago === null ? "?" : "seen " + (node.seen_ms_ago / 1000).toFixed(1) + " s ago")
    : node.lag.transactions ? node.lag.transactions + " tx, " + bytes(node.lag.bytes) : "–";
  tr.append(cell(node.name), cell(node.role), cell(node.state, kind), cell(lag), cell(node.seq, "number"),
    cell(bytes(node.disk.file_bytes), "number"), cell(bytes(node.disk.free_bytes), "number"),
    cell(node.clients, "number"), cell(node.raft), cell(node.addresses.durus));
  return tr;
};
const show = s => {
  document.title = s.cluster + ": " + s.verdict;
  $("cluster").textContent = s.cluster + " as " + s.answered_by + " sees it";
  $("summary").textContent = s.summary;
  $("summary").className = s.verdict;
  $("paused").textContent = s.paused ? "PAUSED: no automatic failover until packmaster ctl resume" : "";
  $("facts").textContent = "master " + (s.master || "NONE") + " · epoch " + s.epoch + " · generation " +
    (s.generation ? s.generation.number : "none") + " · durability " + s.durability +
    (s.durability === "majority" ? "" : " (" + s.durability_now.permits +
      (s.durability === "local" ? "; now " + s.durability_now.only_on_master + " transactions, the oldest for " +
        s.durability_now.only_on_master_ms + " ms" : "") + ")") +
    s.durability_now.losses.map(l => " · LOST up to " + l.transactions + " acknowledged transactions at " + l.at +
      ", saved on " + l.node + " in " + l.kept).join("") +
    " · raft leader " + (s.raft_leader || "NONE");
  $("nodes").replaceChildren(...s.nodes.map(row));
  $("pack").textContent = s.pack ? "pack to generation " + s.pack.generation + ", " + s.pack.phase + ": " +
    s.pack.nodes.map(n => n.name + " " + n.phase + " " + n.percent.toFixed(0) + "%").join(", ") : "";
  $("fate").textContent = !s.master || s.nodes.length < 2 ? "" : "If " + s.master + " died, " +
    (s.if_master_died.winner ? s.if_master_died.winner + " would take over" : "NO node could take over") +
    s.if_master_died.others.map(o => "; " + o.name + ": " + o.why).join("") + ".";
  $("next").hidden = !s.next.length;
  $("next").textContent = s.next.join("\n");
};
const refresh = async () => {
  try {
    const answer = await fetch("/status", { cache: "no-store" });
    if (!answer.ok) throw new Error(await answer.text());
    show(await answer.json());
  } catch (error) {
    $("summary").textContent = "This node does not answer: " + error.message;
    $("summary").className = "unavailable";
  }
  setTimeout(refresh, 1000);
};
refresh();
