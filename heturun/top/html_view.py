"""The page of `heturun top --serve`: self-contained HTML, light or dark, that reloads its body every second."""

from html import escape

from heturun.launch.supervisor.job_view import JobView, WorkerView
from heturun.top.table import COLUMNS, TableRow, head, host_lines, last_checkpoint, losses, notes, select_rows

MAX_ROWS = 200
BAR = 120  # width of a time bar, in SVG units

STYLE = """
:root { color-scheme: light dark; --ground: #ffffff; --ink: #24292f; --faint: #66707a; --line: #d9dee3;
        --own: #2f7d5b; --waits: #d08a2e; --idle: #e3e7eb; --bad: #c0392b; }
@media (prefers-color-scheme: dark) {
  :root { --ground: #16191d; --ink: #d6dbe1; --faint: #98a2ac; --line: #343a41;
          --own: #4fae84; --waits: #dba04c; --idle: #2b3138; --bad: #ef7b6d; }
}
body { max-width: 86rem; margin: 1.5rem auto; padding: 0 1rem; font: 15px/1.45 system-ui, sans-serif;
       background: var(--ground); color: var(--ink); }
h1 { font: 600 1rem/1.4 ui-monospace, monospace; overflow-wrap: anywhere; margin: 0 0 .3rem; }
.head { font-size: 1.15rem; margin: 0 0 1rem; white-space: pre-wrap; font-variant-numeric: tabular-nums; }
.wide { overflow-x: auto; }
table { border-collapse: collapse; font-variant-numeric: tabular-nums; white-space: nowrap; }
th, td { padding: .25rem .7rem; text-align: left; }
th { color: var(--faint); font-weight: 500; border-bottom: 1px solid var(--line); }
tr.first td { border-top: 1px solid var(--line); }
.number { text-align: right; }
.lost td, .silent td { color: var(--bad); }
svg { display: block; width: 120px; height: 10px; }
.own { fill: var(--own); } .waits { fill: var(--waits); } .idle { fill: var(--idle); }
.legend, .notes, #over { color: var(--faint); font-size: .9rem; }
.legend svg { display: inline-block; width: 10px; margin: 0 .3rem 0 .9rem; }
.notes { padding: 0; list-style: none; }
#over { color: var(--bad); }
"""

SCRIPT = """
const look = async () => {
  try {
    const answer = await fetch("now" + location.search, {cache: "no-store"});
    if (!answer.ok) throw answer.status;
    document.querySelector("main").innerHTML = await answer.text();
    document.getElementById("over").textContent = "";
  } catch (why) {
    document.getElementById("over").textContent = why === 410 ? "The job has ended." : "Connection lost.";
    if (why === 410) return;
  }
  setTimeout(look, 1000);
};
setTimeout(look, 1000);
"""


def page(view: JobView) -> str:
    """Return the complete HTML page."""
    return (
        '<!doctype html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>heturun top</title>\n<style>{STYLE}</style>\n</head>\n<body>\n"
        f'<main>{render_body(view)}</main>\n<p id="over"></p>\n<script>{SCRIPT}</script>\n</body>\n</html>\n'
    )


def render_body(view: JobView) -> str:
    """Return the part of the page that is refreshed."""
    rows, more = select_rows(view, MAX_ROWS)
    titles = "".join(
        f'<th{_kind(column.numbers)} title="{escape(column.meaning)}">{escape(column.title)}</th>' for column in COLUMNS
    )
    below = [*([more] if more else []), *last_checkpoint(view), *losses(view)]
    hosts = "\n".join(host_lines(view))
    return "\n".join(
        [
            f"<h1>{escape(view.command)}</h1>",
            f'<p class="head">{escape(head(view))}</p>',
            f'<div class="wide"><table>\n<thead><tr>{titles}<th>time split</th></tr></thead>',
            f"<tbody>\n{chr(10).join(map(_row, rows))}\n</tbody></table></div>",
            f'<p class="legend">time split:{_swatch("own")}compute'
            f"{_swatch('waits')}sync wait{_swatch('idle')}other</p>",
            *(f"<p>{escape(line)}</p>" for line in below),
            *([f"<pre>{escape(hosts)}</pre>"] if hosts else []),
            '<ul class="notes">',
            *(f"<li>{escape(line)}</li>" for line in reversed(notes(view))),
            "</ul>",
        ]
    )


def _kind(numbers: bool) -> str:
    return ' class="number"' if numbers else ""


def _row(row: TableRow) -> str:
    cells = "".join(f"<td{_kind(column.numbers)}>{escape(column.text(row))}</td>" for column in COLUMNS)
    classes = escape(f"{row.pipeline.state} first" if row.first else row.pipeline.state)
    return f'<tr class="{classes}">{cells}<td>{_bar(row.worker)}</td></tr>'


def _bar(worker: WorkerView) -> str:
    """Return an SVG bar of a worker's compute, sync and other time."""
    if worker.busy is None or worker.waits is None:
        return ""
    compute = round(BAR * worker.busy)
    waits = min(round(BAR * worker.waits), BAR - compute)
    return (
        f'<svg viewBox="0 0 {BAR} 10" preserveAspectRatio="none"><rect class="idle" width="{BAR}" height="10"/>'
        f'<rect class="own" width="{compute}" height="10"/>'
        f'<rect class="waits" x="{compute}" width="{waits}" height="10"/></svg>'
    )


def _swatch(name: str) -> str:
    return f'<svg viewBox="0 0 10 10"><rect class="{name}" width="10" height="10"/></svg>'
