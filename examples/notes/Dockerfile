ARG BASE=python:3.13-slim
FROM $BASE
WORKDIR /app
CMD ["sh", "-c", "python3 notes.py migrate && exec python3 notes.py serve"]
