"""IPython extension that adds the result formats of E2B's clients: `json`, `data` and `chart`."""
# The libraries are installed only in the template.
# mypy: disable-error-code="import"

import json
from typing import Any

from IPython.core.formatters import BaseFormatter


def table_columns(frame: Any) -> Any:
    table = json.loads(frame.to_json(orient="split", date_format="iso", double_precision=15, default_handler=str))
    return {str(name): [row[index] for row in table["data"]] for index, name in enumerate(table["columns"])}


def chart_description(figure: Any) -> Any:
    from e2b_charts import chart_figure_to_chart

    try:
        return json.loads(chart_figure_to_chart(figure).model_dump_json())
    except Exception:
        # A figure that cannot be described still has its picture.
        return None


def plain_json(value: object) -> Any:
    try:
        return json.loads(json.dumps(value, allow_nan=False))
    except (TypeError, ValueError):
        return None


def load_ipython_extension(shell: Any) -> None:
    display = shell.display_formatter

    def add_format(media_type: str) -> Any:
        formatter = BaseFormatter(parent=display, format_type=media_type, print_method="_repr_forkypig_")
        formatter._return_type = dict
        display.formatters[media_type] = formatter
        return formatter

    # Types are registered by name, so that a new context does not wait for their imports.
    tables = add_format("application/x.data+json")
    for module in ("pandas", "pandas.core.frame"):
        tables.for_type_by_name(module, "DataFrame", table_columns)
    charts = add_format("application/x.chart+json")
    for container in (dict, list):
        display.formatters["application/json"].for_type(container, plain_json)

    # Matplotlib's inline backend removes all formatters of Figure when it starts, but not those of the base class.
    charts.for_type_by_name("matplotlib.figure", "FigureBase", chart_description)
