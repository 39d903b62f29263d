"""Formats the measurements of perf/run benchmark as Markdown tables and as an SVG chart."""

import itertools
import pathlib
import re
import statistics

PAGE = pathlib.Path(__file__).resolve().parents[1] / "docs/explanation/benchmarks.md"
COLOURS = {"Hamster": "#e07b00", "MinIO": "#4e79a7", "RustFS": "#b07aa1", "SeaweedFS": "#59a14f", "Garage": "#9c755f"}


def medians(results):
    """Returns one result for each scenario and server, in the order of the tables. Errors are summed, and memory is the
    maximum."""
    scenarios = list(dict.fromkeys(map(table_and_scenario, results)))

    def position(result):
        return (
            table(result),
            result.get("operation") != "put",
            scenarios.index(table_and_scenario(result)),
            result["server"] == "floor",
        )

    groups = {}
    for result in sorted(results, key=position):
        groups.setdefault((table_and_scenario(result), result["server"]), []).append(result)

    def merge(group, key):
        values = [result[key] for result in group]
        return {"errors": sum, "peak_mib": max}.get(
            key, statistics.median if isinstance(values[0], float) else lambda _: values[0]
        )(values)

    return [{key: merge(group, key) for key in group[0]} for group in groups.values()]


def table(result):
    """Returns whether a result is from the filled store, and its number of nodes."""
    return "workload" in result, result["nodes"]


def table_and_scenario(result):
    return table(result), scenario(result)


def is_small(result):
    return not result["is_large"] if "workload" in result else result["size"].endswith("KiB")


def scenario(result):
    return result.get("workload") or f"{result['operation'].upper()} {result['size'][:-3]} {result['size'][-3:]}"


def cpu(result):
    return f"{result['cpu_s_per_1000'] * 1000:,.0f} µs" if is_small(result) else f"{result['cpu_s_per_gb']:.2f} s/GB"


def row(result, ours=None):
    """Returns a table row. Figures that are better than those of `ours` by more than 5 % are bold."""

    def cell(text, key, sign=1):
        is_better = ours and result["server"] in COLOURS and (ours[key] / result[key]) ** sign > 1.05
        return f"**{text}**" if is_better else text

    cells = [scenario(result), result["server"], cell(cpu(result), "cpu_s_per_1000"), "", "", ""]
    if "req_per_s" in result:
        speed = f"{result['req_per_s']:,.0f} /s" if is_small(result) else f"{result['gb_per_s'] * 1000:,.0f} MB/s"
        speed += f" ({result['errors']} failed)" if result["errors"] else ""
        cells[3:] = (
            cell(speed, "req_per_s", -1),
            cell(f"{result['p99_ms']:,.1f}", "p99_ms"),
            cell(f"{result['peak_mib']:,.0f}", "peak_mib"),
        )
    return "| " + " | ".join(cells) + " |"


def tables(results):
    lines = []
    for (is_filled, nodes), rows in itertools.groupby(medians(results), table):
        title = ("One node" if nodes == 1 else "Four nodes") + (": filled, HTTPS, restricted key" if is_filled else "")
        lines += [
            f"### {title}",
            "",
            "| scenario | server | CPU | throughput | p99, ms | peak MiB |",
            "|---|---|--:|--:|--:|--:|",
        ]
        for _, (ours, *others) in itertools.groupby(rows, scenario):
            lines += [row(ours), *("| |" + row(other, ours).split("|", 2)[2] for other in others)]
        lines.append("")
    return "\n".join(lines)


def chart(results):
    """Returns a bar chart of the CPU cost, with a panel for each number of nodes. Each scenario is scaled to its
    longest bar."""

    def text(x, y, words, more=""):
        return f'<text x="{x:.0f}" y="{y:.0f}" {more}>{words}</text>'

    shown = [result for result in medians(results) if result["server"] in COLOURS and "workload" not in result]
    parts = [
        text(
            16,
            26,
            "Server CPU per request or per GB, under warp (shorter is better)",
            'font-size="15" font-weight="bold"',
        )
    ]
    for at, name in enumerate(dict.fromkeys(result["server"] for result in shown)):
        parts += [
            f'<rect x="{16 + 110 * at}" y="38" width="10" height="10" fill="{COLOURS[name]}"/>',
            text(31 + 110 * at, 47, name),
        ]
    scenarios = list(dict.fromkeys(map(scenario, shown)))
    for panel, (nodes, rows) in enumerate(itertools.groupby(shown, lambda result: result["nodes"])):
        left = 110 + 360 * panel
        parts.append(text(left, 74, "One node" if nodes == 1 else "Four nodes, all together", 'font-weight="bold"'))
        for name, group in itertools.groupby(rows, scenario):
            group, top = list(group), 84 + 70 * scenarios.index(name)
            parts += [text(16, top + 34, name)] * (panel == 0)
            for at, result in enumerate(group):
                width, y = (
                    260 * result["cpu_s_per_1000"] / max(it["cpu_s_per_1000"] for it in group),
                    top + 30 + 12 * (at - len(group) / 2),
                )
                parts += [
                    (
                        f'<rect x="{left}" y="{y:.0f}" width="{width:.0f}" height="10" '
                        f'fill="{COLOURS[result["server"]]}"/>'
                    ),
                    text(left + width + 5, y + 9, cpu(result), 'font-size="10"'),
                ]
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="820" height="{90 + 70 * len(scenarios)}" '
        'font-family="sans-serif" font-size="12" fill="#222">'
    )
    return "\n".join([head, '<rect width="100%" height="100%" rx="6" fill="#fff"/>', *parts, "</svg>", ""])


def publish(results):
    text, count = re.subn(
        r"(?s)(?<=<!-- results -->\n).*(?=<!-- end of results -->)",
        lambda _: "\n" + tables(results) + "\n",
        PAGE.read_text(),
    )
    assert count == 1, f"{PAGE} has no place for the results"
    PAGE.write_text(text)
    PAGE.with_suffix(".svg").write_text(chart(results))
