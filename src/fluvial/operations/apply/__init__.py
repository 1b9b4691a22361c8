"""`fluvial apply`, which brings a deployment in line with its declarations. Each part imports only the later ones.

run          asks the user, takes the lease, and runs the steps of a plan
planning     compares the declarations with what is deployed, and returns a `changes.ChangePlan`
resize       moves all state into another number of tasks
steps        the actions of a plan, and their order
seeding      makes the checkpoints with which rebuilt tables and views begin
views        decides what happens to one view or one stored table
loading      runs stored state inside the command
edits        converts the rows and the plan of a view after an edit
moving       moves state to other logs
"""
