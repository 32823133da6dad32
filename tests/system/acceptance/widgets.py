"""A Flask application whose widgets any site may embed. All other routes allow only one origin.

flask-cors 6.0.0 changed the order in which it tries these patterns.
"""

import sys

from flask import Flask
from flask_cors import CORS

app = Flask(__name__)
CORS(app, resources={r"/public/.*": {"origins": "*"}, r"/.*": {"origins": "https://shop.example"}})


@app.get("/public/widget")
def widget():
    return {"title": "Offers", "items": [1, 2, 3]}


@app.get("/cart")
def cart():
    return {"items": []}


host, port = sys.argv[1].split(":")
app.run(host, int(port))
