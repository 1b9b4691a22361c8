"""Describes a view part by part. Checkpoints store this, so that `fluvial plan` can say what has changed since."""

from fluvial.plan.digests import DIGEST, SELECT_OF, digest_text
from fluvial.stream_apps.views.plan.planned import PlannedView


def describe_view(view: PlannedView) -> dict[str, str]:
    """Return a text for each part of a view. Only `DIGEST` says whether it has changed: a new comment changes others too."""
    parts = {DIGEST: view.digest, "key": f"({', '.join(view.key)})"}
    parts |= {
        SELECT_OF + one.name: digest_text(ascii("".join(one.select.split()))) for one in (view.declared, *view.upstream)
    }
    parts |= {f"column {column.name}": column.type for column in view.columns}
    if alert := view.declared.alert:
        parts["alert"] = f"{alert.severity}, value {alert.value or 'none'}, bound {alert.bound or 'none'}"
    for name, table in view.tables.items():
        fields = view.fields_of(name)
        parts |= {f"input {name}.{column.name}": column.type for column in table.columns if column.name in fields}
        options = {
            "key": table.key,
            "time": table.time,
            "identity": ", ".join(table.identity_columns),
            "primary key": ", ".join(table.primary_key),
            "version": "the database's log" if table.has_change_data else ", ".join(table.version),
            "deleted": table.deleted,
        }
        parts |= {f"{option} of {name}": value for option, value in options.items() if value}
    return parts
