#!/bin/sh
# The service `api`, a CGI program. It counts the visit in `db`, and says which database has answered.
reply=$(printf 'INCR visits\r\nCONFIG GET dbfilename\r\nQUIT\r\n' | nc -w 2 db 6379 | tr -d '\r')
visits=$(echo "$reply" | sed -n 's/^://p')
file=$(echo "$reply" | sed -n '/\.rdb$/p')

if [ -n "$visits" ]; then
    printf 'Content-Type: text/plain\r\n\r\n%s: visit %s, counted in %s\n' "$PROJECT" "$visits" "$file"
else
    printf 'Status: 503 Service Unavailable\r\nContent-Type: text/plain\r\n\r\n%s: db does not answer\n' "$PROJECT"
fi
