"""The protocol between a stage and its operators, which `views` implements."""
