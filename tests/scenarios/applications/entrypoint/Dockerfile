FROM python:3.12-slim
WORKDIR /srv/site
RUN pip install flask
COPY . .
RUN chmod +x entrypoint.sh
EXPOSE 8000
ENTRYPOINT ["./entrypoint.sh"]
CMD ["flask", "run", "--port", "8000"]
