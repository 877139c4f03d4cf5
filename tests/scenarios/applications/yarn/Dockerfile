FROM node:20
WORKDIR /app
COPY . .
RUN yarn install --offline
ENV PORT 80
EXPOSE 80
CMD ["yarn", "start"]
