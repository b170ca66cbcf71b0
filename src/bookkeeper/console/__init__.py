"""The read-only web console (spec autorecovery-admin §13).

service                    routes and static files
monitor                    polls the cluster in the background, so that no request walks all ledgers
ledger_index               the result of a ledger scan, for paged search
scrape, traffic            fetch the bookies' metrics and derive rates
cluster, ledgers, streams  the JSON of the views
static/                    the browser's side
"""
