"""The protocol between a stage and its operators, which `views` and `pipelines` implement."""
