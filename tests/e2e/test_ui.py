"""The page of `rdzv ui` in Chromium."""

import signal
import socket
from collections.abc import Iterator
from urllib.parse import urlsplit

import pytest
from selenium.webdriver import Keys as Key

from rdzv.credentials import Credentials
from tests.e2e.test_shards import RUNS, start
from tests.kit import etcd
from tests.kit.browser import Browser, chromium, start_ui
from tests.kit.cluster import Cluster
from tests.kit.fleet import Fleet
from tests.kit.keys import Keys
from tests.kit.wait import TIMEOUT_S
from tests.lab import policy

pytestmark = pytest.mark.slow


@pytest.fixture
def browser(cluster: Cluster) -> Iterator[Browser]:
    """It starts after the cluster, to be on its private network."""
    with chromium() as running:
        running.screen(1200)
        yield running
        assert running.errors() == []


def link_to(cluster: Cluster, fleet: Fleet) -> str:
    return start_ui(cluster, cluster.enter_context(fleet.serve()).address)[1]


def fits(browser: Browser) -> bool:
    return browser.driver.execute_script(
        "return document.documentElement.scrollWidth <= innerWidth"
    )


@pytest.mark.torch
def test_it_names_missing_nodes_behind_a_token_and_outlasts_the_server(
    cluster: Cluster, browser: Browser
) -> None:
    token = str(Keys(cluster.folder).master()[1])
    server = cluster.durable_server(
        "--token-file", token, credentials=Credentials(token_file=token)
    )
    ui, link = start_ui(cluster, server.endpoint, RDZV_TOKEN_FILE=token)
    browser.open(link)
    assert browser.texts("h1") == ["Nothing is running"]
    assert "password" not in browser.driver.current_url
    for node in ("gpu-01", "gpu-04"):
        conf = {"node_id": node, "token_file": token, "join_timeout": "600"}
        cluster.agent(
            server, "job", "4", conf=conf, environment={"SLURM_JOB_NODELIST": "gpu-[01-04]"}
        )
    browser.sees("#trouble", "2 of 4 nodes")
    browser.click("a.run")
    browser.sees("#nodes")
    assert browser.texts(".node.hollow") == ["gpu-02", "gpu-03"]
    browser.click("#nodes summary")
    server.kill()
    browser.sees("#alerts", "This is the state of")
    server.start()
    browser.sees("main:not(.stale) #nodes details[open] summary:focus")
    with socket.create_connection(("127.0.0.1", urlsplit(link).port or 0), TIMEOUT_S) as scan:
        scan.sendall(b"\x16\x03\x01 no HTTP\r\n\r\n")
        assert b" 400 " in scan.recv(100)
    for target, header in ((b"http://xn--_/", b"Accept: *"), (b"/", b"Expect: \xff")):
        with socket.create_connection(("127.0.0.1", urlsplit(link).port or 0), TIMEOUT_S) as scan:
            scan.sendall(b"GET %b HTTP/1.1\r\nHost: x\r\n%b\r\n\r\n" % (target, header))
            scan.shutdown(socket.SHUT_WR)
            scan.recv(100)
    ui.signal(signal.SIGINT)
    assert ui.wait() == 0
    assert "Traceback" not in ui.log
    browser.sees("#alerts", "rdzv ui does not answer")


def test_a_password_from_a_file_is_asked_for_once(cluster: Cluster, browser: Browser) -> None:
    (cluster.folder / "password").touch(0o600)
    (cluster.folder / "password").write_text("a long password/jk\n")
    _, link = start_ui(
        cluster, cluster.server().endpoint, "--password-file", f"{cluster.folder}/password"
    )
    browser.open(link, "#login")
    browser.type("wrong", Key.ENTER)
    browser.sees("#alerts", "the password is wrong")
    browser.type("a long password/jk", Key.ENTER)
    browser.sees("h1")
    browser.open(link)


def test_a_crowded_server_is_usable_by_keyboard(cluster: Cluster, browser: Browser) -> None:
    browser.open(link_to(cluster, Fleet().crowd()))
    assert len(browser.texts("a.run")) == 201
    browser.type("jjk", Key.ENTER)
    browser.sees("#verdict", "gpu-1709 is still stopping its workers")
    assert len(browser.texts(".node")) == 2_000
    browser.type("/stopping")
    assert browser.texts("tbody th") == ["gpu-1709"]
    browser.type(Key.ESCAPE * 3)
    browser.sees("h1", "1 run needs a look")
    browser.type("/sweep-177", Key.ENTER)
    browser.sees("h1", "sweep-177")


def test_the_picture_leads_to_each_change_and_everything_fits_a_phone(
    cluster: Cluster, browser: Browser
) -> None:
    link = link_to(cluster, Fleet().night())
    browser.open(f"{link}&run=qwen-sft")
    assert browser.texts("#life .count") == ["16", "15", "16", "12", "16"]
    assert browser.texts("#life .name") == ["gpu-109", "gpu-110", "gpu-111", "gpu-112"]
    browser.click("[data-change=change-2] circle")
    browser.sees("#change-2 dd", "in 31 s: gpu-104 was the last to stop its workers")
    browser.click("button[name=span]")
    assert browser.texts("#life .count") == ["16"]
    browser.screen(360, scheme="dark")
    for run in ("", "llama-70b", "eval-3", "vit-g", "spot-moe"):
        browser.open(f"{link}&run={run}")
        assert fits(browser), run
    browser.click("button[name=allChanges]")
    assert browser.texts("#changes .pill").count("pause") == 56
    assert "restart" not in browser.texts("main")[0]


def test_hostile_names_stay_text(cluster: Cluster, browser: Browser) -> None:
    evil = "\"'><img src=x onerror=alert(1)>&run=#%+\u202e" + "W" * 80
    fleet = Fleet()
    gone, *rest = fleet.world(
        evil, "__proto__", "constructor", run=evil, rules=policy(1, 3), domain=evil
    )
    gone.leave("failed", detail=f"</p><script>{evil * 7}</script>")
    for node in rest:
        node.join()
    fleet.node(evil, run=evil, rules=policy(9), incarnation=2).join()
    browser.screen(360)
    browser.open(link_to(cluster, fleet))
    assert fits(browser)
    browser.click("a.run")
    browser.sees("#verdict h1", evil.replace("\u202e", "\\u202e"))
    assert browser.driver.find_elements("css selector", "main img, main script") == []
    assert "\u202e" not in browser.driver.page_source
    assert fits(browser)


@pytest.mark.skipif(not etcd.installed(), reason="needs etcd (Debian: etcd-server)")
def test_it_shows_all_shards_and_names_a_missing_one(cluster: Cluster, browser: Browser) -> None:
    zero, one = start(cluster, 2)
    for run in RUNS:
        cluster.client(zero, run).join()
    browser.open(start_ui(cluster, zero.endpoint)[1])
    browser.sees("#run-a")
    browser.sees("#run-d")
    one.stop()
    browser.sees("#alerts", "the runs of shard 1 are missing")
    assert browser.texts("h1") == ["A shard does not answer"]
