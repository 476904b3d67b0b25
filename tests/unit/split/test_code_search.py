"""The search of a forward's bytecode."""

from pipeline.split.code_search import _attributes_of_self


def test_attributes_of_self_are_found_behind_fused_instructions():
    def forward(self, rows, scale):
        scaled = [self.scale_row(row) for row in rows]
        return scale, self.head(scaled), rows.other

    assert _attributes_of_self(forward.__code__) == ("scale_row", "head")
