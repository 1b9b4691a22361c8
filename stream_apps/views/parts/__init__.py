"""A view runs its own nodes and those of the views that it scans. Each of these plans is a *part* of it.

So a view can be left out, fall behind or be rebuilt on its own. But equal parts with the same input run only once.

    part        one part in one partition
    sharing     finds equal parts, and separates them when their inputs differ
"""
