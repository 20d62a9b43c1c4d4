"""`smtpmesh web`: a live status page for the whole cluster, served on the operator's loopback interface.

sample       polls the relays' admin services
rates        turns the counters of successive samples into messages per second
events       describes what changed between two samples
attention    lists the problems that an operator should look at
page_data    combines the figures into the JSON that the page shows
server       serves the page, its updates, forecasts and drain commands over HTTP
run          starts and stops the server
"""
