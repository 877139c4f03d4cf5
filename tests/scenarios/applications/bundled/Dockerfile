FROM node:20 AS base
WORKDIR /app

FROM base AS build
COPY . .
RUN npm install && npm run build

FROM base
ENV NODE_ENV=production
COPY --from=build /app/node_modules node_modules
COPY --from=build /app/out out
USER node
EXPOSE 3000
CMD ["node", "out/server.js"]
