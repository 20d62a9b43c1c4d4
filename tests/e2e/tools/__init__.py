"""The sandbox, the fixture, the import from Postfix, the benches, and the checks of these tests themselves."""
