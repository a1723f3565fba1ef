"""The page as its users meet it. Arguments: the link of `trireme dashboard`, the servers as JSON, the folder with the
administrator's certificates, and kubectl."""

import json
import os
import signal
import sys
import time
from pathlib import Path

from browser import CONTROL, Browser, run

LINK, SERVERS, FILES, KUBECTL = sys.argv[1], json.loads(sys.argv[2]), Path(sys.argv[3]), sys.argv[4]
ADDRESSES = {server["name"]: f"https://{server['address']}:6443" for server in SERVERS}
FIRST, SECOND = ADDRESSES["server-1"], ADDRESSES["server-2"]
PICTURES = Path(os.environ.get("TRIREME_PICTURES", FILES))


def kubectl(words, server=FIRST):
    return run(KUBECTL, "--server", server, "--cache-dir", FILES / "cache", *words.split())


def visitor():
    return kubectl("-n shop get pods -l app=visitor -o jsonpath={.items[0].metadata.name}")


def shell(page):
    page.click(".tabs a", "Shell")
    page.click("button", "Open a shell")
    page.sees(".terminal", "/ #")
    page.enter("echo $((6 * 7))th; stty size")
    page.sees(".terminal", r"42th\n\d\d 1\d\d\n")


def the_overview_leads_to_why_a_pod_waits(page):
    page.open(LINK)
    page.sees(".tile", "Servers3 / 3.*1 server to spare")
    page.sees(".tile", "Nodes2 / 2")
    page.sees(".tile", r"/s[1-9]\d*% fail")
    page.sees(".row", "FailedScheduling")
    page.sees(".machine", "CPU.*Memory")
    assert "token" not in page.value("location.href")
    page.picture(PICTURES / "dashboard-overview.png")
    page.click("a.line", "reports")
    page.sees(".notice", "Why it has no node.*node-1.*Insufficient cpu: wants")
    page.click(".tabs a", "YAML")
    page.sees("pre", "name: reports")
    page.lacks("pre", "fieldsV1")


def the_graph_shows_a_split_failures_and_an_ejected_host(page):
    page.press("g")
    page.press("m")
    page.sees(".label", r"v1 \d+%")
    page.sees(".label", r"v2 \d+%")
    page.sees(".node", "payments-next.*1 ejected")
    page.sees(".node.service.bad", r"web.*\d+% fail")
    page.sees(".node.workload", "cache.*B/s")
    page.sees(".panel", "503 FI fault injected")
    page.picture(PICTURES / "dashboard-traffic.png", "dark")
    page.click(".node.service", "catalog")
    page.sees(".panel", "Route canary.*v1.*v2")
    page.click(".toggle input")
    page.sees(".row", r"visitorweb/offers\*.*100%")


def a_request_leads_to_its_trace(page):
    page.go("/requests?ns=shop&workload=visitor&path=/cart")
    page.click(".row", "GET checkout/cart.*200")
    page.sees(".card", "4 spans.*visitor calls checkout.*checkout answers.*checkout calls payments.*payments answers")
    page.picture(PICTURES / "dashboard-trace.png")
    page.go("/traces?failed=true&path=/offers")
    page.sees(".row", "GET web/offers.*503 FI")
    page.lacks(".row", "/cart")


def the_keyboard_leads_to_logs_and_a_shell(page):
    page.press("k", CONTROL)
    page.sees("dialog[open]")
    page.enter("pods")
    page.sees("[aria-label=pods] .row", "catalog-v1")
    page.press("/")
    page.enter("app=visitor")
    page.lacks(".row", "catalog")
    page.press("ArrowDown")
    page.press("Enter")
    page.click(".tabs a", "Logs")
    page.sees("pre", "<img src=x onerror")
    page.lacks("main img")
    last = page.until(r"+[...document.querySelector('pre').textContent.matchAll(/round (\d+)/g)].at(-1)[1]")
    page.sees("pre", f"round {last + 1}\n")
    shell(page)
    page.enter("vi /note")
    page.sees(".terminal", "~\n~\n- /note")
    page.lacks(".terminal", "42th")
    page.enter(":q")
    page.sees(".terminal", r"42th.*vi /note\s+/ #")
    page.enter("exit 3")
    page.sees(".tools", "Open a shell.*3")


def the_terminal_obeys_sequences_that_come_in_pieces(page):
    for written, wanted in [
        ("abcdefg", "abcde|fg|"),
        ("abcde\r\nf", "abcde|f|"),
        ("1\r\n2\r\n3\r\n4", "2|3|4"),
        ("abcd\x1b[3D\x1b[P\x1b[2@", "a  cd||"),
        ("1\r\n2\r\n3\x1b[1;2r\x1bM", "|1|3"),
        ("ab\r\ncd\r\nef\x1b[2;2H\x1b[J", "ab|c|"),
        ("\x1b]0;title\x07\x1b(B\x1b[1;38;5;200mé\x1b[99999999999;99999999999Hz\x1b[99999999999@", "é||"),
    ]:
        shown = page.value(f"""import('/dashboard/screen.js').then(({{ Screen }}) => {{
            const screen = new Screen();
            screen.resize(5, 3);
            for (const letter of {json.dumps(written)}) screen.write(letter);
            return screen.lines.map((cells) => cells.map(([it]) => it).join('').trimEnd()).join('|');
        }})""")
        assert shown == wanted, (written, shown)


def a_workload_is_scaled(page):
    page.go("/deployments.apps/bank/payments-next")
    page.sees(".row", "payments-next-.*Running")
    page.click("button", "Scale")
    page.until("(document.querySelector('dialog[open] input').select(), true)")
    page.enter("0")
    page.sees("dl", "Ready0 of 0")
    page.lacks("dialog")


def a_token_shows_one_namespace(page):
    page.open(f"{SECOND}/dashboard/#/pods/shop/{visitor()}")
    page.sees("input[name=token]:focus")
    page.enter("wrong")
    page.sees(".signin:has(:focus)", "not accepted")
    page.enter(kubectl("-n shop create token ann"))
    shell(page)
    page.lacks("button", "Delete")
    page.lacks(".menu a", "Nodes|Servers")
    page.click(".menu a", "Overview")
    page.click("a.line", "reports")
    page.sees(".notice", "Insufficient cpu")
    page.click(".menu a", "Traffic")
    page.sees(".node", "catalog-v1")
    page.go("/pods?ns=bank")
    page.sees(".empty", "You may not see this")
    page.click("button", "Sign out")
    page.sees(".signin")
    assert page.value("sessionStorage.length") == 0


def a_certificate_signs_in_and_serves_no_other_site(page):
    pod = f"/api/v1/namespaces/shop/pods/{visitor()}"
    opens = f"""new Promise((resolve) => Object.assign(
        new WebSocket('{FIRST.replace("https", "wss")}{pod}/exec?container=app&command=true&stdout=1', 'v4.channel.k8s.io'),
        {{ onopen: () => resolve(true), onerror: () => resolve(false) }}))"""
    page.open(f"{FIRST}/dashboard")
    page.sees(".tile", "Servers3 / 3")
    assert page.value(opens)
    # What a pod answers is another site, though it has the server's address.
    page.open(f"{FIRST}{pod}:15090/proxy/stats/prometheus")
    page.sees("body", "istio_requests_total")
    assert page.value("origin") == "null" and not page.value(opens)
    page.value(f"location.href = '{FIRST}{pod}'")
    page.sees("body", "not accepted for cross-site browser requests")


def thousands_of_rows_are_a_few_elements(page):
    """The table alone takes the page's place: so many real pods would hold up the tests beside this one."""
    page.value("""Promise.all(['dom', 'live', 'table'].map((it) => import(`/dashboard/${it}.js`))).then(([{ draw }, { drawBy }, { table }]) => {
        const items = Array.from({ length: 20000 }, (_, number) => `pod-${20000 - number}`);
        drawBy(() => draw(document.getElementById('page'), table({ name: 'crowd', items, key: String, columns: [{ name: 'Name', text: String }] })));
    })""")
    page.sees(".row[aria-rowindex='2']", "^pod-1$")
    page.value("document.querySelector('.table').scrollTop = 1e6")
    page.sees(".row[aria-rowindex='20001']", "pod-20000")
    assert page.value("document.querySelectorAll('.row').length") < 60


def a_server_dies(page, direct):
    page.open(LINK)
    page.click(".menu a", "Servers")
    victim = page.until(page.element(".card", "answers you") + ".querySelector('h2 span').textContent")
    other = next(name for name in ADDRESSES if name != victim)
    direct.open(f"{ADDRESSES[victim]}/dashboard/#/servers")
    direct.sees(".card", f"{victim}.*answers you")
    page.go("/services?ns=shop")
    page.sees(".row", "cache")
    os.kill(next(it["process"]["pid"] for it in SERVERS if it["name"] == victim), signal.SIGKILL)
    direct.click(".outage a", f"Go to {other}")
    direct.sees(".card", f"{victim}unreachable")
    direct.sees(".notice", "No server to spare")
    kubectl("-n shop create service clusterip later --tcp 80", ADDRESSES[other])
    page.sees(".row", "later")
    page.sees(".row", "catalog")
    page.go("/traffic?ns=shop")
    page.sees(".notice", victim)
    page.sees(".node", "catalog-v1")


def step(part, *pages):
    begin = time.monotonic()
    part(*pages)
    print(f"{part.__name__.replace('_', ' ')}: {time.monotonic() - begin:.1f} s", flush=True)


if __name__ == "__main__":
    with Browser(FILES) as browser:
        step(the_overview_leads_to_why_a_pod_waits, browser)
        step(the_graph_shows_a_split_failures_and_an_ejected_host, browser)
        step(a_request_leads_to_its_trace, browser)
        step(the_keyboard_leads_to_logs_and_a_shell, browser)
        step(the_terminal_obeys_sequences_that_come_in_pieces, browser)
        step(a_workload_is_scaled, browser)
        step(a_token_shows_one_namespace, browser)
        with Browser(FILES, with_certificate=True) as certified:
            step(a_certificate_signs_in_and_serves_no_other_site, certified)
            step(a_server_dies, browser, certified)
        step(thousands_of_rows_are_a_few_elements, browser)
