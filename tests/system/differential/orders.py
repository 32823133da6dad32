"""A FastAPI application, which redirects /orders to /orders/."""

from fastapi import FastAPI, Request, Response

app = FastAPI()


@app.post("/orders/")
async def create_order(request: Request):
    return Response(await request.body())
