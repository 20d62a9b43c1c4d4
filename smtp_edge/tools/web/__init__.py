"""`smtpmesh web`: a console for the whole cluster, for one operator or as a service with logins.

nodes        makes admin calls at all nodes, and names the nodes that did not answer
sample       polls the nodes for their state and the findings of `health`
rates        turns the counters of successive samples into messages per second
page_data    combines a sample and the rates into the state that every view gets
graph        builds the routing graph of one route from a sample and the rates
history      puts the stored outages and the availability of providers into words
advice       gives each finding its links and its entry of the manual
live         repeats the poll, adds the latest outages, and notifies the open browser pages
queries      fetches the data of single views, such as a page of the queue
calls        passes the admin calls of buttons on to the nodes
short_orders translates two short forms of these calls, which scripts use
orders       counts queued mail, and changes it when the operator has confirmed the count
access       decides who gets in, by a token or a login, and who may change things
server       serves all of this over HTTP
static/      the front end: plain JavaScript modules, of which main.js is the first to read
"""
