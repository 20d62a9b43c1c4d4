"""Writes the manual's page and the table of all requirements."""

from tests.requirements.evidence import collect_evidence
from tests.requirements.lists import read_documents
from tests.requirements.page import PAGE, TABLE, render_page, render_table

if __name__ == "__main__":
    PAGE.write_text(render_page(read_documents()), "utf-8")
    TABLE.write_text(render_table(read_documents(), collect_evidence()), "utf-8")
    print(f"written: docs/{PAGE.name}, tests/requirements/{TABLE.name}")
