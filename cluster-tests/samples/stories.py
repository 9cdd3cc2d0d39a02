"""The tasks of the README and the guides. Each story starts on blank hosts, and records its samples.

Commands that report their progress run without standard error, because those lines depend on the timing.
"""

import re
import time

from cluster import Cluster, join_command
from documents import program_after
from hosts import Job, wait_for

ARCHIVE = "/mnt/archive/shop"
# How many commits the client of the README makes before the failure, and again after it.
LOAD_COMMITS = 500


def readme(shop: Cluster) -> None:
    """A failover and a pack under load."""
    shop.create()
    client = Job(shop.app, "python counter.py")
    lines = [f"$ {'python counter.py &':<24}# a stock Durus client of the proxy, which commits without a pause\n"]
    since = next_second()
    wait_for_commits(shop)
    master = shop.jobs[shop.db1]
    master.stop("KILL")
    lines.append(f"$ kill -9 {master.pid:<16}# n1, the master\n")
    wait_for_commits(shop)
    for line in (f"packmaster ctl history --since {since}", "packmaster ctl pack --wait"):
        lines.append(f"$ {line}\n{shop.db2.run(f'{line} 2>/dev/null')}")
    assert client.stop() == 0, "the client has failed, or has lost a commit"
    shop.samples["failover"] = "".join(lines) + f"$ kill %1\n{client.output()}"


def operate(shop: Cluster) -> None:
    """From stock Durus, through routine work, and back."""
    shop.samples.update(shop.create())
    shop.record("status", shop.db1, "packmaster status")
    shop.record("status-check", shop.db1, "packmaster status --check")
    shop.record("members", shop.db1, "packmaster ctl member list")
    shop.record("upgrade-check", shop.db1, "packmaster ctl upgrade check")
    (shop.app.srv / "retry.py").write_text(program_after("applications.md", "## Retry after a conflict"))
    shop.record("conflict", shop.app, "python retry.py")
    shop.wait_healthy()
    shop.record("promote", shop.db1, "packmaster ctl promote n2")
    shop.wait_healthy()
    shop.record("log", shop.db1, "packmaster ctl log n2 --room decisions --lines 3")
    shop.record("pack", shop.db1, "packmaster ctl pack --wait 2>/dev/null")
    shop.wait_healthy()
    shop.record("generations", shop.db1, "packmaster ctl generations")
    shop.record("leave", shop.db1, "packmaster leave /srv/stock.durus --yes")


def backup(shop: Cluster) -> None:
    """Copies, and a restore."""
    shop.create()
    shop.db1.run(f"packmaster ctl config set archive.url {ARCHIVE}")
    for action in ("order", "clear_prices", "order"):
        shop.app.run(f"python shop.py {action}")
    shop.wait_healthy()
    newest = newest_seq(shop)
    listing = f"packmaster archive list {ARCHIVE}"
    wait_for("the archive", lambda: f"seq {newest} of" in shop.db1.run(listing))
    shop.record("archive-list", shop.db1, listing)
    shop.record("backup", shop.db1, "packmaster ctl backup /backup --keep 7")
    shop.db1.run("cp /backup/*.durus backup.durus")
    shop.record("verify-backup", shop.db1, "packmaster shelf verify --restore-check backup.durus")
    shop.wait_healthy()
    shop.record_with_command("restore", shop.db1, f"packmaster ctl restore --at-seq {newest - 2} --yes")
    shop.db1.run("mkdir staging; packmaster ctl backup staging/shop.durus")
    staging = Job(shop.db1, "packmaster serve --file staging/shop.durus --port 2980")
    shop.samples["staging"] = staging.wait_for_text("Ready")


def incident(shop: Cluster) -> None:
    """A bad worker writes among good ones, and is found and undone."""
    shop.create()
    shop.app.run("python shop.py add_products")
    good, bad = Job(shop.app, "python orders.py"), Job(shop.app, "python reprice.py")
    shop.record("top", shop.db1, "packmaster ctl top --for 10s | sed '/^ by /,$d'")
    assert bad.process.wait() == 0
    shop.app.run("python shop.py restock")
    shop.record("commits", shop.db1, "packmaster ctl history --commits | grep -m 3 -e SEQ -e reprice.py")
    line = "packmaster ctl undo --since 10min --client reprice.py --dry-run"
    refusal = shop.record("undo-conflict", shop.db1, f"! {line}")
    shop.record_with_command("undo", shop.db1, refusal.splitlines()[-1].strip())
    assert good.stop() == 0
    shop.app.run("python shop.py check_prices")


def disks(shop: Cluster) -> None:
    """One disk is lost and replaced. Then two are lost."""
    shop.create()
    shop.lose_disk(shop.db3)
    wait_for("the loss", lambda: "refuses connections" in shop.status(shop.db1)["summary"])
    shop.record("status-degraded", shop.db1, "packmaster status | sed '/^safety/,$d'")
    invitation = shop.record("invite-again", shop.db1, "packmaster invite --name n3")
    node = shop.start(shop.db3, join_command(invitation))
    shop.samples["join-again"] = node.wait_for_text("member replace")
    wait_for("the new disk", lambda: "has a new disk" in shop.status(shop.db1)["summary"])
    shop.record("replace", shop.db1, "packmaster ctl member replace n3 --wait 2>/dev/null")
    shop.make_steady(shop.db3)
    shop.wait_healthy()

    shop.lose_disk(shop.db3)
    shop.lose_disk(shop.db1)
    shop.jobs[shop.db2].stop()
    shop.record("rescue-show", shop.db2, "packmaster ctl rescue show /srv/shop-n2.packmaster")
    shop.record("rescue-apply", shop.db2, "packmaster ctl rescue apply /srv/shop-n2.packmaster --accept-loss unknown")
    shop.start(shop.db2).wait_for_text("Ready")


def salvage(shop: Cluster) -> None:
    """The same bytes of a live object are damaged on every node."""
    shop.create()
    for action in ("change_terms", "order"):
        shop.app.run(f"python shop.py {action}")
    shop.wait_healthy()
    for host in (shop.db1, shop.db2, shop.db3):
        with (shop.data_directory(host) / "current.durus").open("r+b") as file:
            file.seek(len(file.read().rstrip(b"\0")) - 20_000)
            file.write(bytes(64))
    listing = shop.record("salvage-list", shop.db1, "packmaster ctl salvage")
    line = re.findall(r"packmaster ctl salvage --accept-loss \S+", listing)[0]
    shop.record_with_command("salvage", shop.db1, line)


def newest_seq(shop: Cluster) -> int:
    return int(max(node["seq"] for node in shop.status(shop.db2)["nodes"]))


def wait_for_commits(shop: Cluster) -> None:
    goal = newest_seq(shop) + LOAD_COMMITS
    wait_for("the client's commits", lambda: newest_seq(shop) >= goal)


def next_second() -> str:
    """Returns a value for `--since` that excludes all that has happened so far."""
    second = int(time.time()) + 1
    wait_for("the next second", lambda: time.time() >= second)
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(second))
