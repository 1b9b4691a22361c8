"""The rows that tables and nodes keep: sorted Arrow files on the worker's disk.

Begin with `store`. Besides the words of docs/design.md, the modules of this package share these:

    key      the scope, position and id by which a stored row is sorted
    net      describes the changes that remain after consolidating: sorting them, and dropping pairs that cancel out
    page     one segment of a run, together with statistics of its rows. Parquet's pages are called data pages
    decoded  describes the file of a segment that is an Arrow stream. Its other form is compressed (Parquet)
    block    a part of a compressed file that a lookup can read alone
    sealed   describes a large run that is no longer merged with newer runs
    flat     describes a schema with only numbers, times, booleans and texts, which the kernels of `flat_rows` can process
"""
