"""The rows that tables and nodes keep: sorted Arrow files on the worker's disk.

Begin with `store`. The modules of this package share these terms:

    key      the scope, position and id by which a stored row is sorted
    scope    a hash of the columns by which rows are looked up, such as the key of a group or a join
    position a number that orders the rows of one scope, often their time
    region   a range of positions within one scope. A lookup asks for many regions at once
    change   a row that is added or removed. To consolidate changes is to sort them and drop pairs that cancel out
    run      the sorted changes of one write or one merge
    page     a part of a run: one segment, together with statistics of its rows. Parquet's pages are called data pages
    segment  immutable rows, in memory or in a file. The file is decoded (an Arrow stream) or compressed (Parquet)
    block    a part of a compressed file that a lookup can read alone
    sealed   describes a large run that is no longer merged with newer runs
    flat     describes a schema with only numbers, times, booleans and texts, which the kernels of `flat_rows` can process
"""
