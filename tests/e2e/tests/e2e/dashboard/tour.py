"""Browser tests of the dashboard. Arguments: the link printed by `trireme dashboard`, the servers as JSON, the
directory with the administrator's certificates, and the path of kubectl.
"""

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


def kubectl(args, server=FIRST):
    return run(KUBECTL, "--server", server, "--cache-dir", FILES / "cache", *args.split())


def visitor():
    return kubectl("-n shop get pods -l app=visitor -o jsonpath={.items[0].metadata.name}")


def shell(page):
    page.click(".tabs a", "Shell")
    page.click("button", "Open a shell")
    page.wait_for(".terminal", "/ #")
    page.enter("echo $((6 * 7))th; stty size")
    page.wait_for(".terminal", r"42th\n\d\d 1\d\d\n")


def overview_links_to_scheduling_failure(page):
    page.open(LINK)
    page.wait_for(".tile", "Servers3 / 3.*Tolerates 1 server failure")
    page.wait_for(".tile", "Nodes2 / 2")
    page.wait_for(".tile", r"/s[1-9]\d*% errors")
    page.wait_for(".row", "FailedScheduling")
    page.wait_for(".machine", "CPU.*Memory")
    page.wait_for("a.line", r"Service web.shop\d+% errors")
    page.wait_for(".chart", r"Errorspeak [1-9]")
    cells = "[...document.querySelectorAll('[aria-label=events] [role=cell]:nth-child(4)')]"
    assert page.value(cells + ".every((cell) => cell.scrollWidth <= cell.clientWidth)"), "a warning is cut"
    assert "token" not in page.value("location.href")
    page.screenshot(PICTURES / "dashboard-overview.png")
    page.click("a.line", "reports")
    page.wait_for(".notice", "Pod is not scheduled.*node-1.*Insufficient cpu: requested")
    page.click(".tabs a", "YAML")
    page.wait_for("pre", "name: reports")
    page.wait_for_absent("pre", "fieldsV1")


def menu_leads_to_configuration_rbac_and_custom_resources(page: Browser) -> None:
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": {"type": "object"}}}
    definition = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "ships.example.com"},
        "spec": {"group": "example.com", "scope": "Cluster", "names": {"plural": "ships", "kind": "Ship"}, "versions": [version]},
    }
    (FILES / "ships.json").write_text(json.dumps(definition))
    kubectl(f"apply -f {FILES / 'ships.json'}")
    kubectl("wait --for=condition=Established crd/ships.example.com")

    page.open("about:blank")
    page.open(LINK)
    page.click(".menu a", "Configuration")
    page.wait_for(".row", "kube-root-ca.crt")
    page.click(".tabs a", "Secrets")
    page.wait_for("[aria-label=secrets] .row")
    page.click(".menu a", "RBAC")
    page.click(".tabs a", "ClusterRoles")
    page.wait_for(".row", "cluster-admin")
    page.click(".menu a", "Custom resources")
    page.click(".row", "Shipexample.com")
    page.wait_for(".empty", "No Ships found")


def graph_shows_split_failures_and_ejection(page):
    page.press("g")
    page.press("m")
    page.wait_for(".label", r"v1 \d+%")
    page.wait_for(".label", r"v2 \d+%")
    page.wait_for(".node", "payments-next.*1 ejected")
    page.wait_for(".node.service.bad", r"web.*\d+% errors")
    page.wait_for(".node.workload", "cache.*B/s")
    page.wait_for(".panel", "503 FI fault injected")
    page.screenshot(PICTURES / "dashboard-traffic.png", "dark")
    page.click(".node.service", "catalog")
    page.wait_for(".panel", "Route canary.*v1.*v2")
    page.click(".toggle input")
    page.wait_for(".row", r"visitorweb/offers\*.*100%")


def request_links_to_trace(page):
    page.go("/requests?ns=shop&workload=visitor&path=/cart")
    page.click(".row", "GET checkout/cart.*200")
    page.wait_for(".card", "4 spans.*visitor calls checkout.*checkout responds.*checkout calls payments.*payments responds")
    page.screenshot(PICTURES / "dashboard-trace.png")
    page.go("/traces?failed=true&path=/offers")
    page.wait_for(".row", "GET web/offers.*503 FI")
    page.wait_for_absent(".row", "/cart")


def keyboard_opens_logs_and_shell(page):
    page.press("k", CONTROL)
    page.wait_for("dialog[open]")
    page.enter("pods")
    page.wait_for("[aria-label=pods] .row", "catalog-v1")
    page.press("/")
    page.enter("app=visitor")
    page.wait_for_absent(".row", "catalog")
    page.press("ArrowDown")
    page.press("Enter")
    page.click(".tabs a", "Logs")
    page.wait_for("pre", "<img src=x onerror")
    page.wait_for_absent("main img")
    last = page.until(r"+[...document.querySelector('pre').textContent.matchAll(/round (\d+)/g)].at(-1)[1]")
    page.wait_for("pre", f"round {last + 1}\n")
    shell(page)
    page.enter("vi /note")
    page.wait_for(".terminal", "~\n~\n- /note")
    page.wait_for_absent(".terminal", "42th")
    page.enter(":q")
    page.wait_for(".terminal", r"42th.*vi /note\s+/ #")
    page.enter("exit 3")
    page.wait_for(".tools", "Open a shell.*3")


def terminal_handles_split_escape_sequences(page):
    for written, expected in [
        ("abcdefg", "abcde|fg|"),
        ("abcde\r\nf", "abcde|f|"),
        ("1\r\n2\r\n3\r\n4", "2|3|4"),
        ("abcd\x1b[3D\x1b[P\x1b[2@", "a  cd||"),
        ("1\r\n2\r\n3\x1b[1;2r\x1bM", "|1|3"),
        ("ab\r\ncd\r\nef\x1b[2;2H\x1b[J", "ab|c|"),
        ("\x1b]0;title\x07\x1b(B\x1b[1;38;5;200mé\x1b[99999999999;99999999999Hz\x1b[99999999999@", "é||"),
    ]:
        actual = page.value(f"""import('/dashboard/screen.js').then(({{ Screen }}) => {{
            const screen = new Screen();
            screen.resize(5, 3);
            for (const letter of {json.dumps(written)}) screen.write(letter);
            return screen.lines.map((cells) => cells.map(([it]) => it).join('').trimEnd()).join('|');
        }})""")
        assert actual == expected, (written, actual)


def query_update_keeps_a_pending_navigation(page: Browser) -> None:
    actual = page.value("""import('/dashboard/route.js').then(({ updateQuery }) => {
        location.hash = '/pods?q=visitor';
        updateQuery({ ns: 'shop' });
        return location.hash;
    })""")
    assert actual == "#/pods?ns=shop&q=visitor", actual


def summarizes_objects(page):
    page.go("/virtualservices.networking.istio.io/shop/catalog")
    page.wait_for(".card", r"HTTP routes.*canary.*catalog \(v1\) \d+%")
    page.go(f"/pods/shop/{visitor()}")
    page.wait_for("dl", r"UsageCPU \d+")
    page.wait_for(".card", "Volumes.*configMap kube-root-ca.crt.*read-only")
    page.go("/deployments.apps/istio-system/istio-ingressgateway")
    page.wait_for(".card", "Volumes")
    page.go("/deployments.apps/shop/catalog-v1")
    page.wait_for(".card", "Requests received in the last hour")


def edits_yaml_after_a_dry_run(page):
    def review(old, new):
        page.wait_for("textarea")
        page.value(f"""(it => {{
            it.value = it.value.replace({json.dumps(old)}, {json.dumps(new)});
            it.dispatchEvent(new Event('input'));
        }})(document.querySelector('textarea'))""")
        page.click("button", "Review changes")

    def stored():
        return kubectl("-n shop get configmap edited -o jsonpath={.data.colour}")

    kubectl("-n shop create configmap edited --from-literal colour=red --from-literal resourceVersion=<b>x</b>")
    page.go("/configmaps/shop/edited")
    page.wait_for(".card", "Datacolourred.*<b>x</b>")
    page.click(".tabs a", "YAML")
    page.click("button", "Edit")
    review("kind:", "typo: 1\nkind:")
    page.wait_for(".notice", "unknown field.*typo")
    review("typo: 1\n", "")
    page.wait_for(".empty", "No changes")
    page.click("button", "Back")
    review("colour: red", "colour: blue")
    page.wait_for(".change.bad", "colour: red")
    page.wait_for(".change.good", "colour: blue")
    assert stored() == "red"
    page.click("button", "Save")
    page.wait_for_absent("pre", "colour: red")
    assert stored() == "blue"

    page.click("button", "Edit")
    kubectl("-n shop label configmap edited by=another")
    review("colour: blue", "colour: green")
    page.wait_for(".notice", "has been modified")
    assert "green" in page.value("document.querySelector('textarea').value")
    assert stored() == "blue"


def scales_workload(page):
    page.go("/deployments.apps/bank/payments-next")
    page.wait_for(".row", "payments-next-.*Running")
    page.click("button", "Scale")
    page.until("(document.querySelector('dialog[open] input').select(), true)")
    page.enter("0")
    page.wait_for("dl", "Ready0 of 0")
    page.wait_for_absent("dialog")


def token_is_limited_to_its_namespace(page):
    page.open(f"{SECOND}/dashboard/#/pods/shop/{visitor()}")
    page.wait_for("input[name=token]:focus")
    page.enter("wrong")
    page.wait_for(".signin:has(:focus)", "invalid or has expired")
    page.enter(kubectl("-n shop create token ann"))
    shell(page)
    page.wait_for_absent("button", "Delete")
    page.wait_for_absent(".menu a", "Nodes|Servers")
    page.click(".menu a", "Overview")
    page.click("a.line", "reports")
    page.wait_for(".notice", "Insufficient cpu")
    page.click(".menu a", "Traffic")
    page.wait_for(".node", "catalog-v1")
    page.go("/pods?ns=bank")
    page.wait_for(".empty", "Access denied")
    page.click("button", "Sign out")
    page.wait_for(".signin")
    assert page.value("sessionStorage.length") == 0


def client_certificate_is_rejected_cross_origin(page):
    pod = f"/api/v1/namespaces/shop/pods/{visitor()}"
    open_websocket = f"""new Promise((resolve) => Object.assign(
        new WebSocket('{FIRST.replace("https", "wss")}{pod}/exec?container=app&command=true&stdout=1', 'v4.channel.k8s.io'),
        {{ onopen: () => resolve(true), onerror: () => resolve(false) }}))"""
    page.open(f"{FIRST}/dashboard")
    page.wait_for(".tile", "Servers3 / 3")
    assert page.value(open_websocket)
    # A response proxied from a pod has a different origin, although it comes from the server's address.
    page.open(f"{FIRST}{pod}:15090/proxy/stats/prometheus")
    page.wait_for("body", "istio_requests_total")
    assert page.value("origin") == "null" and not page.value(open_websocket)
    page.value(f"location.href = '{FIRST}{pod}'")
    page.wait_for("body", "not accepted for cross-site browser requests")


def large_table_is_virtualized(page):
    """Renders only the table with fake rows. This many real pods would slow down concurrent tests."""
    page.value("""Promise.all(['dom', 'live', 'table'].map((it) => import(`/dashboard/${it}.js`))).then(([{ draw }, { drawBy }, { table }]) => {
        const items = Array.from({ length: 20000 }, (_, number) => `pod-${20000 - number}`);
        drawBy(() => draw(document.getElementById('page'), table({ name: 'crowd', items, key: String, columns: [{ name: 'Name', text: String }] })));
    })""")
    page.wait_for(".row[aria-rowindex='2']", "^pod-1$")
    page.value("document.querySelector('.table').scrollTop = 1e6")
    page.wait_for(".row[aria-rowindex='20001']", "pod-20000")
    assert page.value("document.querySelectorAll('.row').length") < 60


def survives_server_failure(page, direct):
    page.open(LINK)
    page.click(".menu a", "Servers")
    victim = page.until(page.element(".card", r"\(connected\)") + ".querySelector('h2 span').textContent")
    other = next(name for name in ADDRESSES if name != victim)
    direct.open(f"{ADDRESSES[victim]}/dashboard/#/servers")
    direct.wait_for(".card", rf"{victim}.*\(connected\)")
    page.go("/services?ns=shop")
    page.wait_for(".row", "cache")
    os.kill(next(it["process"]["pid"] for it in SERVERS if it["name"] == victim), signal.SIGKILL)
    direct.click(".outage a", f"Go to {other}")
    direct.wait_for(".card", f"{victim}unreachable")
    direct.wait_for(".notice", "No failure tolerance")
    kubectl("-n shop create service clusterip later --tcp 80", ADDRESSES[other])
    page.wait_for(".row", "later")
    page.wait_for(".row", "catalog")
    page.go("/traffic?ns=shop")
    page.wait_for(".notice", victim)
    page.wait_for(".node", "catalog-v1")


def shows_active_faults(page: Browser) -> None:
    experiment = FILES / "experiment.json"
    spec = {"mode": "one", "selector": {"labelSelectors": {"app": "visitor"}}, "stressors": {"memory": {"workers": 1, "size": "1MB"}}}
    experiment.write_text(json.dumps({"apiVersion": "chaos-mesh.org/v1alpha1", "kind": "StressChaos", "metadata": {"name": "hog"}, "spec": spec}))
    kubectl("annotate namespace shop chaos-mesh.org/inject=enabled")
    kubectl(f"-n shop apply -f {experiment}")
    page.go("/overview")
    page.click("a.line", "visitor.*StressChaos/hogstress")
    page.wait_for(".tabs a", "YAML")
    page.wait_for(".card", "Active faults")
    kubectl("-n shop delete stresschaos hog")
    page.wait_for_absent(".card", "Active faults")


def simulation_report_explains_a_retry_storm(page: Browser) -> None:
    page.open((FILES / "report.html").as_uri())
    page.wait_for("h1", "FAIL")
    page.wait_for("tr", "checkout recovers within 12s.*did not recover")
    page.wait_for("section.error", r"VirtualService default/checkout spec.http\[0\].retries.attempts")
    page.wait_for(".Faults span", "status 500. in 3 pods of checkout")
    page.wait_for(".Leadership span", "server-")
    heights = page.value("[...document.querySelectorAll('svg path')].map((it) => it.getBoundingClientRect().height)")
    # In the first timeline, the success rate, the latency, the ready pods and the retries change, and nothing else does.
    assert [it > 20 for it in heights[:6]] == [True, True, True, True, False, False], heights
    assert page.value("performance.getEntriesByType('resource').length") == 0
    page.call("Emulation.setDeviceMetricsOverride", width=390, height=800, deviceScaleFactor=1, mobile=False)
    page.until("document.documentElement.scrollWidth <= innerWidth")


def step(test, *pages):
    begin = time.monotonic()
    test(*pages)
    print(f"{test.__name__.replace('_', ' ')}: {time.monotonic() - begin:.1f} s", flush=True)


if __name__ == "__main__":
    with Browser(FILES) as browser:
        step(overview_links_to_scheduling_failure, browser)
        step(graph_shows_split_failures_and_ejection, browser)
        step(request_links_to_trace, browser)
        step(keyboard_opens_logs_and_shell, browser)
        step(terminal_handles_split_escape_sequences, browser)
        step(query_update_keeps_a_pending_navigation, browser)
        step(scales_workload, browser)
        step(summarizes_objects, browser)
        step(edits_yaml_after_a_dry_run, browser)
        step(shows_active_faults, browser)
        step(menu_leads_to_configuration_rbac_and_custom_resources, browser)
        step(token_is_limited_to_its_namespace, browser)
        with Browser(FILES, with_certificate=True) as cert_browser:
            step(client_certificate_is_rejected_cross_origin, cert_browser)
            step(survives_server_failure, browser, cert_browser)
        step(large_table_is_virtualized, browser)
        step(simulation_report_explains_a_retry_storm, browser)
