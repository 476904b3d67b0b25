"""MXNet's RecordIO: many images in one file, read and written; `--dataset recordio`.

container.py   what stands in a .rec, byte by byte              pure
record.py      an image in a record: label, number, JPEG        pure
lists.py       .idx and .lst, the texts beside it
files.py       open files: the bytes of record n
parts.py       who reads which records, in which batches        pure
augment.py     what ImageRecordIter does to an image
images.py      records as a data set
packing.py     from a folder to .lst, from .lst to .rec and .idx
"""
