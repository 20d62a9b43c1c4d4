"""What the mail RFCs require of a relay, and the tests that show it: the lists, and the page that is made of them.

Each RFC has a file with lines such as `"4.1.1.5" = ["server", "MUST", "the requirement in our words"]`. A letter after
the section number distinguishes several requirements of one section. A fourth element is the reason for a deviation.
Requirements for mailbox stores, mail programs and gateways are not listed, and few of the MAYs are.

Tests name what they show: `@pytest.mark.rfc("5321 4.1.1.5")`, which can be repeated, and in a dialogue the line
`# rfc: 5321 4.1.1.5, 2034 4a`. `python3 deploy/run.py requirements` writes docs/rfc.md and `table.md`.
`tests/repository` fails if one of them is out of date, if a requirement has neither a test nor a reason, or if a test
names an unknown requirement.
"""
