# gunicorn reads this file if it is started in this directory; see guides/applications.md.
wsgi_app = 'shop:application'
bind = '127.0.0.1:8000'
# Each thread of each worker has one connection to the database, and a cache of its own.
workers = 2
threads = 4
