"""Plans a materialized view: cuts its ``SELECT`` into nodes, each of which is a small statement for DuckDB.

Start with `planner`, which names the three phases. During a translation, `queries` follows the syntax tree, `names` resolves
its columns, and `aggregates`, `joins` and `windows` choose the scope of each node: how little of its input has to be read again
after a change. `stages` lists the rules that follow. The result is a `planned.PlannedView`. Throughout this package, a `Tree` is
a part of DuckDB's syntax tree as nested dicts, and the `Builder` creates the columns of a plan, which have names such as
``__c7``, and knows their SQL types.
"""
